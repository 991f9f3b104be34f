//! Flattens a YAML mapping into paths and values. Scalars keep their text, so a name such as `007` is not a number.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};

use muster_base::util::text::strip_bom;

const MAX_DEPTH: usize = 8;

/// Limit on the values that aliases copy. Aliases of aliases grow exponentially.
const MAX_ALIASED_VALUES: usize = 1000;

#[derive(Clone, Debug)]
pub(super) struct YamlValue {
    pub line: usize,
    /// A scalar, or the items of a list joined with commas. Empty for null.
    pub text: String,
}

/// Values by the keys that lead to them. A scalar or list alone has the empty path.
type ValuesByPath = BTreeMap<Vec<String>, YamlValue>;

/// Returns the values in `text`, with their keys in lower case. An error begins with the line number.
pub(super) fn flatten(text: &str) -> Result<ValuesByPath, String> {
    let parser = Parser::new_from_str(strip_bom(text));
    let mut reader = YamlReader { parser, line: 1, anchors: BTreeMap::new(), aliased_values: 0 };
    reader.read_documents().map_err(|reason| format!("{}: {reason}", reader.line))
}

struct YamlReader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    line: usize,
    anchors: BTreeMap<usize, ValuesByPath>,
    aliased_values: usize,
}

impl YamlReader<'_> {
    fn read_documents(&mut self) -> Result<ValuesByPath, String> {
        let mut values = ValuesByPath::new();
        while let Some(document) = self.read_node(0)? {
            match scalar_text(&document) {
                Some("") => {}
                Some(_) => return Err("expected lines of the form `name: value`".into()),
                None if values.is_empty() => values = document,
                None => return Err("expected only one YAML document".into()),
            }
        }
        Ok(values)
    }

    /// Reads the next node. Returns `None` at the end of the enclosing list, mapping or file.
    fn read_node(&mut self, depth: usize) -> Result<Option<ValuesByPath>, String> {
        if depth > MAX_DEPTH {
            return Err(format!("nested more than {MAX_DEPTH} levels deep"));
        }
        let Some(next) = self.parser.next() else { return Ok(None) };
        let line = next.as_ref().map_or_else(|error| error.marker().line(), |(_, span)| span.start.line());
        self.line = line;
        let single = |text: String| ValuesByPath::from([(Vec::new(), YamlValue { line, text })]);
        let (anchor, node) = match next.map_err(|error| format!("invalid YAML: {}", error.info()))?.0 {
            Event::Scalar(text, style, anchor, _) => {
                let is_null = style == ScalarStyle::Plain && matches!(&*text, "~" | "null" | "Null" | "NULL");
                (anchor, single(if is_null { String::new() } else { text.trim().into() }))
            }
            Event::SequenceStart(anchor, _) => (anchor, single(self.read_list(depth + 1)?)),
            Event::MappingStart(anchor, _) => (anchor, self.read_mapping(depth + 1)?),
            Event::Alias(anchor) => return self.resolve_alias(anchor).map(Some),
            Event::SequenceEnd | Event::MappingEnd | Event::StreamEnd => return Ok(None),
            _ => return self.read_node(depth),
        };
        // The parser numbers anchors from 1.
        if anchor > 0 {
            self.anchors.insert(anchor, node.clone());
        }
        Ok(Some(node))
    }

    fn resolve_alias(&mut self, anchor: usize) -> Result<ValuesByPath, String> {
        let node = self.anchors.get(&anchor).ok_or("an alias refers to itself")?;
        self.aliased_values += node.values().map(|value| value.text.split(',').count()).sum::<usize>();
        if self.aliased_values > MAX_ALIASED_VALUES {
            return Err(format!("aliases repeat more than {MAX_ALIASED_VALUES} values"));
        }
        Ok(node.clone())
    }

    fn read_list(&mut self, depth: usize) -> Result<String, String> {
        let mut items = Vec::new();
        while let Some(item) = self.read_node(depth)? {
            items.push(scalar_text(&item).ok_or("expected a list of plain values")?.to_string());
        }
        Ok(items.join(","))
    }

    fn read_mapping(&mut self, depth: usize) -> Result<ValuesByPath, String> {
        let (mut merged, mut values) = (ValuesByPath::new(), ValuesByPath::new());
        while let Some(key) = self.read_node(depth)? {
            let key = scalar_text(&key).ok_or("expected a plain key")?.to_lowercase();
            let node = self.read_node(depth)?.unwrap_or_default();
            if key == "<<" {
                merged.extend(node);
                continue;
            }
            // As in etcd, the last value of a repeated key wins.
            values.extend(node.into_iter().map(|(path, value)| ([vec![key.clone()], path].concat(), value)));
        }
        merged.extend(values);
        Ok(merged)
    }
}

fn scalar_text(node: &ValuesByPath) -> Option<&str> {
    node.get(&Vec::new()).map(|value| value.text.as_str())
}
