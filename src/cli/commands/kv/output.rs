//! Prints the results of key commands to standard output and their errors to standard error.

use std::fmt::Display;

use muster_base::util::collect::CollectMap;
use muster_client::{ClientError, KeyResponse, WatchEvent};

use super::render::{self, KeyResponseView};
use crate::terminal::say::{self, MessageStyle};
use crate::{Failure, Format};

/// Exit status if the store rejects a request or is unreachable.
pub const STORE_ERROR_EXIT_STATUS: u8 = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvOutputFormat {
    Known(Format),
    /// Unsupported format name. Like etcdctl, the command still runs, then prints an error instead of the result.
    Unknown(String),
}

/// Prints results and errors in the requested format and style.
pub struct KvOutput {
    pub format: KvOutputFormat,
    pub style: MessageStyle,
    /// Hint that is printed after the error message if no store endpoint answers.
    pub unreachable_hint: Option<&'static str>,
}

impl KvOutput {
    /// Prints the result of reading or writing a key.
    pub(crate) fn print_response(&self, response: &KeyResponse) -> Result<(), Failure> {
        self.print(|format| render::format_response(&KeyResponseView::from(response), format))
    }

    /// Prints the response, unless the output format is `simple`.
    pub(crate) fn print_response_if_verbose(&self, response: &KeyResponse) -> Result<(), Failure> {
        if self.format == KvOutputFormat::Known(Format::Simple) {
            Ok(())
        } else {
            self.print_response(response)
        }
    }

    /// Prints a watch event. If `with_heading` is set, a line with the action and key precedes the value.
    pub(crate) fn print_event(&self, event: &WatchEvent, with_heading: bool) -> Result<(), Failure> {
        if with_heading && self.allows_event_heading() {
            say::print_data(&render::event_heading(event))?;
        }
        self.print(|format| render::format_response(&KeyResponseView::from(event), format))
    }

    /// Returns whether a line such as `[set] /key` may be printed before each watch event. Returns `false` for `muster
    /// kv -o json`, whose output must be valid JSON.
    fn allows_event_heading(&self) -> bool {
        self.style == MessageStyle::Etcdctl || self.format != KvOutputFormat::Known(Format::Json)
    }

    pub(crate) fn print_listing(
        &self,
        response: &KeyResponse,
        mark_directories: bool,
    ) -> Result<(), Failure> {
        self.print(|format| match format {
            Format::Simple => render::format_listing(&response.node, mark_directories),
            Format::Extended | Format::Json => {
                render::format_response(&KeyResponseView::from(response), format)
            }
        })
    }

    /// Prints `json` for `muster -o json`, and `text` in all other cases.
    pub(crate) fn print_text_or_json(&self, text: &str, json: &impl serde::Serialize) -> Result<(), Failure> {
        if self.style == MessageStyle::Muster && self.format == KvOutputFormat::Known(Format::Json) {
            jsonln!(serde_json::to_string(json)?);
            return Ok(());
        }
        say::print_text(format_args!("{text}"))
    }

    /// Prints one name per line, or a JSON array.
    pub(crate) fn print_names(&self, names: &[String]) -> Result<(), Failure> {
        self.print_text_or_json(&names.iter().map(|name| format!("{name}\n")).collect::<String>(), &names)
    }

    /// Prints a confirmation such as "User alice created". `kind` is `User` or `Role`.
    pub(crate) fn print_change(&self, kind: &str, name: &str, action: &str) -> Result<(), Failure> {
        let json = [(kind.to_ascii_lowercase(), name)].collect_map();
        self.print_text_or_json(&format!("{kind} {name} {action}\n"), &json)
    }

    fn print(&self, text: impl FnOnce(Format) -> String) -> Result<(), Failure> {
        match &self.format {
            KvOutputFormat::Known(format) => say::print_data(&text(*format)),
            KvOutputFormat::Unknown(name) => {
                errln!("Unsupported output format: {name}");
                Ok(())
            }
        }
    }

    /// Prints a store error as etcdctl does, and returns a failure with status 4.
    pub fn report_store_error(&self, error: ClientError) -> Failure {
        errln!("Error:  {}", self.error_text(&error));
        Failure::with_code(STORE_ERROR_EXIT_STATUS, "")
    }

    /// Prints the error of a `member`, `user` or `role` command and returns a failure with exit status 1. Like etcdctl,
    /// omits the usual `Error:` prefix.
    pub(crate) fn report_admin_error(&self, error: ClientError) -> Failure {
        errln!("{}", self.error_text(&error));
        Failure::with_code(1, "")
    }

    /// Formats an error in Muster's or etcdctl's style.
    pub fn error_text(&self, error: &ClientError) -> String {
        match (self.style, error) {
            (MessageStyle::Etcdctl, ClientError::Unavailable { attempts }) => {
                let list: Vec<String> =
                    attempts.iter().enumerate().map(|(n, a)| format!("error #{n}: {a}")).collect();
                let list = list.join("; ");
                format!("client: etcd cluster is unavailable or misconfigured; {list}")
            }
            (MessageStyle::Etcdctl, ClientError::AccessDenied { refusal, .. }) => refusal.to_string(),
            (_, ClientError::Unavailable { .. }) => match self.unreachable_hint {
                Some(hint) => format!("{error}\n{hint}"),
                None => error.to_string(),
            },
            _ => error.to_string(),
        }
    }
}

/// Prints an argument error found after parsing, and returns a failure with status 1.
pub fn report_invalid_argument(problem: impl Display) -> Failure {
    errln!("Error:  {problem}");
    Failure::with_code(1, "")
}
