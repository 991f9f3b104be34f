//! JSON parser for member requests. It reproduces the error messages of Go's `encoding/json`, which clients see.

/// Maximum nesting depth of arrays and objects, the same as in Go.
const MAX_DEPTH: usize = 10_000;

/// A JSON value. Numeric values are not needed and not stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GoJsonValue {
    Null,
    Bool(bool),
    Number,
    /// A string, with invalid Unicode replaced by U+FFFD.
    Text(String),
    List(Vec<GoJsonValue>),
    /// Fields in input order; names may repeat.
    Object(Vec<(String, GoJsonValue)>),
}

impl GoJsonValue {
    /// Returns the type name used in Go's error messages.
    pub(crate) fn go_type_name(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "bool",
            Self::Number => "number",
            Self::Text(_) => "string",
            Self::List(_) => "array",
            Self::Object(_) => "object",
        }
    }
}

/// Parses exactly one JSON value. Errors are Go's messages.
pub(crate) fn parse(bytes: &[u8]) -> Result<GoJsonValue, String> {
    let mut parser = GoJsonParser { bytes, position: 0 };
    let value = parser.parse_value()?;
    match parser.skip_whitespace() {
        None => Ok(value),
        Some(other) => Err(invalid_character_error(other, "after top-level value")),
    }
}

struct GoJsonParser<'a> {
    bytes: &'a [u8],
    position: usize,
}

/// An array or object whose closing bracket has not been read yet.
enum UnclosedJsonContainer {
    List(Vec<GoJsonValue>),
    Object(Vec<(String, GoJsonValue)>, String),
}

type JsonParseResult<T> = Result<T, String>;

fn invalid_character_error(byte: u8, context: &str) -> String {
    let escaped = match byte {
        b'\'' => "\\'".to_string(),
        b'"' => "\"".to_string(),
        byte => crate::members::peer_urls::escape_char(char::from(byte)),
    };
    format!("invalid character '{escaped}' {context}")
}

fn unexpected_end_error() -> String {
    "unexpected end of JSON input".into()
}

impl GoJsonParser<'_> {
    fn peek(&self) -> Option<u8> {
        self.bytes.get(self.position).copied()
    }

    fn skip_whitespace(&mut self) -> Option<u8> {
        while self.peek().is_some_and(|byte| b" \t\r\n".contains(&byte)) {
            self.position += 1;
        }
        self.peek()
    }

    /// Consumes the next byte of a token. As in Go, the end of input reads as a space.
    fn next_token_byte(&mut self) -> u8 {
        let byte = self.peek().unwrap_or(b' ');
        self.position += 1;
        byte
    }

    /// Parses a complete value. Uses an explicit stack, so deep nesting cannot overflow the thread's stack.
    fn parse_value(&mut self) -> JsonParseResult<GoJsonValue> {
        let mut stack: Vec<UnclosedJsonContainer> = Vec::new();
        loop {
            let mut value = match self.begin_value(&mut stack)? {
                Some(value) => value,
                None => continue,
            };
            loop {
                match stack.pop() {
                    None => return Ok(value),
                    Some(UnclosedJsonContainer::List(mut items)) => {
                        items.push(value);
                        match self.skip_whitespace().ok_or_else(unexpected_end_error)? {
                            b',' => {
                                self.position += 1;
                                stack.push(UnclosedJsonContainer::List(items));
                                break;
                            }
                            b']' => value = GoJsonValue::List(items),
                            other => return Err(invalid_character_error(other, "after array element")),
                        }
                    }
                    Some(UnclosedJsonContainer::Object(mut members, name)) => {
                        members.push((name, value));
                        match self.skip_whitespace().ok_or_else(unexpected_end_error)? {
                            b',' => {
                                self.position += 1;
                                let name = self.parse_object_key()?;
                                stack.push(UnclosedJsonContainer::Object(members, name));
                                break;
                            }
                            b'}' => value = GoJsonValue::Object(members),
                            other => {
                                return Err(invalid_character_error(other, "after object key:value pair"));
                            }
                        }
                    }
                }
                self.position += 1;
            }
        }
    }

    /// Starts parsing a JSON value. Returns a scalar, `[]` or `{}` directly. For a non-empty array or object, pushes the
    /// open container onto `stack` and returns `None`.
    fn begin_value(
        &mut self,
        stack: &mut Vec<UnclosedJsonContainer>,
    ) -> JsonParseResult<Option<GoJsonValue>> {
        if stack.len() >= MAX_DEPTH {
            return Err("exceeded max depth".into());
        }
        let first = self.skip_whitespace().ok_or_else(unexpected_end_error)?;
        self.position += 1;
        Ok(Some(match first {
            b'{' => {
                if self.skip_whitespace().ok_or_else(unexpected_end_error)? == b'}' {
                    self.position += 1;
                    return Ok(Some(GoJsonValue::Object(Vec::new())));
                }
                let name = self.parse_object_key()?;
                stack.push(UnclosedJsonContainer::Object(Vec::new(), name));
                return Ok(None);
            }
            b'[' => {
                if self.skip_whitespace().ok_or_else(unexpected_end_error)? == b']' {
                    self.position += 1;
                    return Ok(Some(GoJsonValue::List(Vec::new())));
                }
                stack.push(UnclosedJsonContainer::List(Vec::new()));
                return Ok(None);
            }
            b'"' => GoJsonValue::Text(self.parse_string()?),
            b't' => self.expect_literal("true").map(|()| GoJsonValue::Bool(true))?,
            b'f' => self.expect_literal("false").map(|()| GoJsonValue::Bool(false))?,
            b'n' => self.expect_literal("null").map(|()| GoJsonValue::Null)?,
            b'-' | b'0'..=b'9' => self.skip_number(first).map(|()| GoJsonValue::Number)?,
            other => return Err(invalid_character_error(other, "looking for beginning of value")),
        }))
    }

    /// Parses an object key and the following colon.
    fn parse_object_key(&mut self) -> JsonParseResult<String> {
        match self.skip_whitespace().ok_or_else(unexpected_end_error)? {
            b'"' => self.position += 1,
            other => {
                return Err(invalid_character_error(other, "looking for beginning of object key string"));
            }
        }
        let name = self.parse_string()?;
        match self.skip_whitespace().ok_or_else(unexpected_end_error)? {
            b':' => self.position += 1,
            other => return Err(invalid_character_error(other, "after object key")),
        }
        Ok(name)
    }

    fn expect_literal(&mut self, word: &str) -> JsonParseResult<()> {
        for expected in word.chars().skip(1) {
            let byte = self.next_token_byte();
            if char::from(byte) != expected {
                return Err(invalid_character_error(
                    byte,
                    &format!("in literal {word} (expecting '{expected}')"),
                ));
            }
        }
        Ok(())
    }

    fn skip_number(&mut self, first: u8) -> JsonParseResult<()> {
        let mut first = first;
        if first == b'-' {
            first = self.next_token_byte();
            if !first.is_ascii_digit() {
                return Err(invalid_character_error(first, "in numeric literal"));
            }
        }
        if first != b'0' {
            self.skip_digits();
        }
        if self.peek() == Some(b'.') {
            self.position += 1;
            self.expect_digits("after decimal point in numeric literal")?;
        }
        if matches!(self.peek(), Some(b'e' | b'E')) {
            self.position += 1;
            if matches!(self.peek(), Some(b'+' | b'-')) {
                self.position += 1;
            }
            self.expect_digits("in exponent of numeric literal")?;
        }
        Ok(())
    }

    fn skip_digits(&mut self) {
        while self.peek().is_some_and(|byte| byte.is_ascii_digit()) {
            self.position += 1;
        }
    }

    fn expect_digits(&mut self, context: &str) -> JsonParseResult<()> {
        match self.next_token_byte() {
            byte if byte.is_ascii_digit() => self.skip_digits(),
            other => return Err(invalid_character_error(other, context)),
        }
        Ok(())
    }

    /// Parses and unescapes a string after its opening quote.
    fn parse_string(&mut self) -> JsonParseResult<String> {
        let mut output: Vec<u8> = Vec::new();
        let mut surrogate: Option<u16> = None;
        loop {
            let byte = self.peek().ok_or_else(unexpected_end_error)?;
            self.position += 1;
            if byte == b'\\' {
                match self.parse_escape()? {
                    JsonEscape::Byte(byte) => {
                        replace_unpaired_surrogate(&mut output, surrogate.take());
                        output.push(byte);
                    }
                    JsonEscape::Unit(unit) => {
                        let pair =
                            surrogate.take().map(|high| (high, char::decode_utf16([high, unit]).next()));
                        match pair {
                            Some((_, Some(Ok(joined)))) => push_char(&mut output, joined),
                            Some((high, _)) => {
                                replace_unpaired_surrogate(&mut output, Some(high));
                                surrogate = push_utf16_code_unit(&mut output, unit);
                            }
                            None => surrogate = push_utf16_code_unit(&mut output, unit),
                        }
                    }
                }
                continue;
            }
            replace_unpaired_surrogate(&mut output, surrogate.take());
            match byte {
                b'"' => return Ok(String::from_utf8_lossy(&output).into_owned()),
                0..0x20 => return Err(invalid_character_error(byte, "in string literal")),
                byte => output.push(byte),
            }
        }
    }

    fn parse_escape(&mut self) -> JsonParseResult<JsonEscape> {
        Ok(JsonEscape::Byte(match self.next_token_byte() {
            b'b' => 8,
            b'f' => 12,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            byte @ (b'\\' | b'/' | b'"') => byte,
            b'u' => {
                let mut unit = 0;
                for _ in 0..4 {
                    let byte = self.next_token_byte();
                    let digit = char::from(byte).to_digit(16);
                    let digit = digit.ok_or_else(|| {
                        invalid_character_error(byte, "in \\u hexadecimal character escape")
                    })?;
                    unit = unit << 4 | digit;
                }
                return Ok(JsonEscape::Unit(u16::try_from(unit).unwrap_or(0xfffd)));
            }
            other => return Err(invalid_character_error(other, "in string escape code")),
        }))
    }
}

enum JsonEscape {
    Byte(u8),
    /// A UTF-16 code unit, possibly a surrogate.
    Unit(u16),
}

fn push_char(output: &mut Vec<u8>, char: char) {
    output.extend_from_slice(char.encode_utf8(&mut [0; 4]).as_bytes());
}

/// Appends U+FFFD if `surrogate` holds an unpaired surrogate.
fn replace_unpaired_surrogate(output: &mut Vec<u8>, surrogate: Option<u16>) {
    if surrogate.is_some() {
        push_char(output, char::REPLACEMENT_CHARACTER);
    }
}

/// Appends a UTF-16 code unit to `output` as UTF-8. A high surrogate is returned instead, so that the caller can combine
/// it with the next code unit.
fn push_utf16_code_unit(output: &mut Vec<u8>, unit: u16) -> Option<u16> {
    if (0xd800..0xdc00).contains(&unit) {
        return Some(unit);
    }
    push_char(output, char::from_u32(u32::from(unit)).unwrap_or(char::REPLACEMENT_CHARACTER));
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_every_kind_are_read() {
        let text = |text: &str| GoJsonValue::Text(text.into());
        assert_eq!(parse(b" null "), Ok(GoJsonValue::Null));
        assert_eq!(parse(b"[true,false,-1.5e+3,0]").map(|v| v.go_type_name()), Ok("array"));
        assert_eq!(parse(br#""a\u00e4\ud83e\udd80\n\/""#), Ok(text("a\u{e4}\u{1f980}\n/")));
        assert_eq!(parse(br#""\ud83ex\udd80""#), Ok(text("\u{fffd}x\u{fffd}")));
        assert_eq!(
            parse(br#"{"a":[],"a":{"b":[1,[2]]}}"#),
            Ok(GoJsonValue::Object(vec![
                ("a".into(), GoJsonValue::List(vec![])),
                (
                    "a".into(),
                    GoJsonValue::Object(vec![(
                        "b".into(),
                        GoJsonValue::List(vec![
                            GoJsonValue::Number,
                            GoJsonValue::List(vec![GoJsonValue::Number])
                        ])
                    )])
                ),
            ]))
        );
    }

    #[test]
    fn syntax_errors_match_go() {
        for (text, words) in [
            ("", "unexpected end of JSON input"),
            ("{", "unexpected end of JSON input"),
            ("{\"a\"", "unexpected end of JSON input"),
            ("{\"a\":[\"b", "unexpected end of JSON input"),
            ("x", "invalid character 'x' looking for beginning of value"),
            ("{\"a\":}", "invalid character '}' looking for beginning of value"),
            ("{\"a\":1,}", "invalid character '}' looking for beginning of object key string"),
            ("{a:1}", "invalid character 'a' looking for beginning of object key string"),
            ("{\"a\" 1}", "invalid character '1' after object key"),
            ("{\"a\":1 \"b\"", "invalid character '\"' after object key:value pair"),
            ("[1 2]", "invalid character '2' after array element"),
            ("01", "invalid character '1' after top-level value"),
            ("{} x", "invalid character 'x' after top-level value"),
            ("-", "invalid character ' ' in numeric literal"),
            ("1.", "invalid character ' ' after decimal point in numeric literal"),
            ("1e", "invalid character ' ' in exponent of numeric literal"),
            ("trux", "invalid character 'x' in literal true (expecting 'e')"),
            ("nul", "invalid character ' ' in literal null (expecting 'l')"),
            ("\"\\x\"", "invalid character 'x' in string escape code"),
            ("\"\\u00g0\"", "invalid character 'g' in \\u hexadecimal character escape"),
            ("\"a\nb\"", "invalid character '\\n' in string literal"),
            ("'", "invalid character '\\'' looking for beginning of value"),
        ] {
            assert_eq!(parse(text.as_bytes()), Err(words.into()), "{text}");
        }
        assert_eq!(parse(b"\xff"), Err("invalid character '\u{ff}' looking for beginning of value".into()));
    }

    #[test]
    fn nesting_depth_is_limited() {
        let deep = "[".repeat(1_000_000);
        assert_eq!(parse(deep.as_bytes()), Err("exceeded max depth".into()));
        let fine = format!("{}{}", "[".repeat(9_999), "]".repeat(9_999));
        assert!(parse(fine.as_bytes()).is_ok());
    }
}
