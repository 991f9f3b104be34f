//! Reading configuration files, with errors that name the file, the line and the key.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde::de::IgnoredAny;
use toml::Table;

use super::store::urls::redact_userinfo;
use super::{
    AgentFragment, ClientFragment, ConfigError, ConfigSection, DnsFragment, HeartbeatFragment,
    RebootdFragment, StoreFragment,
};
use muster_base::util::limited_read::{self, MAX_SMALL_FILE_BYTES};

/// The top-level tables allowed in a configuration file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "deserialized only for validation")]
struct KnownConfigSections {
    store: Option<IgnoredAny>,
    agent: Option<IgnoredAny>,
    rebootd: Option<IgnoredAny>,
    dns: Option<IgnoredAny>,
    heartbeat: Option<IgnoredAny>,
    client: Option<IgnoredAny>,
}

/// Builds a function that validates one section of a configuration file. The function parses the file's original text,
/// so that its errors include a line number.
macro_rules! section_validator {
    ($name:ident: $fragment:ty) => {{
        #[derive(Deserialize)]
        #[expect(dead_code, reason = "deserialized only for validation")]
        struct SingleSection {
            $name: Option<$fragment>,
        }
        (<$fragment>::NAME, |text: &str| toml::from_str::<SingleSection>(text).map(drop))
    }};
}

/// A section's name and its validation function.
type ConfigSectionValidator = (&'static str, fn(&str) -> Result<(), toml::de::Error>);

/// Replaces each directory in `paths` with its `*.toml` files, sorted by name. Skips missing paths. Other files
/// that look like settings are added to `ignored`.
pub(super) fn expand_directories(
    paths: &[PathBuf],
    ignored: &mut Vec<PathBuf>,
) -> Result<Vec<PathBuf>, ConfigError> {
    let mut files = Vec::new();
    for path in paths {
        if path.is_dir() {
            let read = |cause| ConfigError::Read { path: path.clone(), cause };
            let mut entries = Vec::new();
            for entry in std::fs::read_dir(path).map_err(read)? {
                entries.push(entry.map_err(read)?.path());
            }
            entries.sort();
            let others = entries.extract_if(.., |file| file.extension().is_none_or(|e| e != "toml"));
            ignored.extend(others.filter(|file| !is_deliberately_unused(file)));
            files.extend(entries);
        } else if path.exists() {
            files.push(path.clone());
        }
    }
    Ok(files)
}

/// The valid sections of a file, and an error for each invalid one.
pub(super) struct ParsedConfigFile {
    pub tables: Table,
    pub errors: Vec<(&'static str, ConfigError)>,
}

pub(super) fn read_config_file(path: &Path) -> Result<ParsedConfigFile, ConfigError> {
    let text = limited_read::text_file(path, MAX_SMALL_FILE_BYTES)
        .map_err(|cause| ConfigError::Read { path: path.to_path_buf(), cause })?;
    parse(path, &text)
}

/// Parses the text of a configuration file. An invalid section does not fail the whole file. Its error is saved in the
/// result, and is reported only by commands that use that section.
pub(super) fn parse(path: &Path, text: &str) -> Result<ParsedConfigFile, ConfigError> {
    let to_error = |e: toml::de::Error| {
        let line = e.span().map_or(1, |span| 1 + text[..span.start.min(text.len())].matches('\n').count());
        let line_text = text.lines().nth(line - 1).unwrap_or_default().trim();
        let message = match line_text.split('=').next().map(str::trim) {
            // Omit the source line and the parser's message from the error, because both could reveal the password.
            Some("password" | "client.password") => "`password = …`: expected a single quoted string".into(),
            _ if line_text.contains("://") => {
                format!("`{}`: {}", redact_userinfo(line_text), redact_userinfo(e.message()))
            }
            _ => format!("`{line_text}`: {}", e.message()),
        };
        ConfigError::Value { origin: format!("{}:{line}", path.display()), message }
    };
    toml::from_str::<KnownConfigSections>(text).map_err(to_error)?;
    let mut tables: Table = toml::from_str(text).map_err(to_error)?;
    let checks: [ConfigSectionValidator; 6] = [
        section_validator!(store: StoreFragment),
        section_validator!(agent: AgentFragment),
        section_validator!(rebootd: RebootdFragment),
        section_validator!(dns: DnsFragment),
        section_validator!(heartbeat: HeartbeatFragment),
        section_validator!(client: ClientFragment),
    ];
    let section_error =
        |(name, check): &ConfigSectionValidator| check(text).err().map(|error| (*name, to_error(error)));
    let errors: Vec<_> = checks.iter().filter_map(section_error).collect();
    for (name, _) in &errors {
        tables.remove(*name);
    }
    Ok(ParsedConfigFile { tables, errors })
}

/// Returns whether an entry of a drop-in directory is hidden, a backup, switched off, a README or a directory.
pub fn is_deliberately_unused(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let marks = [".dpkg-", ".ucf-", ".rpm", "~", ".bak", ".swp", ".orig", ".old", ".disabled", "README"];
    name.starts_with('.') || marks.iter().any(|mark| name.contains(mark)) || path.is_dir()
}
