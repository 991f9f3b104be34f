//! What every command gets: the global flags and the configuration behind them.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::terminal::password;
use super::terminal::say::{Format, Voice};
use super::{Failure, USAGE};
use crate::config::{
    ClientFragment, ClientSettings, ClientTlsFragment, Config, DEFAULT_PATHS, Section, Span,
};
use crate::heartbeat::discovery::Form;

/// How errors begin when no endpoint answers.
const NO_STORE: &str = "no endpoint of the store answers";

/// Flags that every command takes.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Options of every command")]
pub struct Global {
    /// Client URLs of store nodes, tried in turn; without a scheme they speak TLS where there are certificates [default: 127.0.0.1:2379]
    #[arg(long, global = true, env = "MUSTER_ENDPOINTS", hide_env_values = true, value_delimiter = ',')]
    #[arg(value_name = "URLS")]
    endpoints: Option<Vec<String>>,

    /// Time limit of one request [default: 5s]
    #[arg(long, global = true, value_parser = humantime::parse_duration, value_name = "TIME")]
    timeout: Option<Duration>,

    /// Whom requests are made by, where the store controls access; the password is better left out, for others can see
    /// it in the list of processes: it is asked for then, or taken from MUSTER_PASSWORD or MUSTER_PASSWORD_FILE
    #[arg(short, long, global = true, env = "MUSTER_USERNAME", hide_env_values = true)]
    #[arg(value_name = "USER[:PASSWORD]")]
    username: Option<String>,

    /// Trust certificates of this authority (PEM) [default: the system's]
    #[arg(
        id = "tls-cacert",
        long = "cacert",
        global = true,
        env = "MUSTER_CACERT",
        hide_env_values = true,
        value_name = "FILE"
    )]
    cacert: Option<PathBuf>,

    /// Show this certificate (PEM)
    #[arg(
        id = "tls-cert",
        long = "cert",
        global = true,
        env = "MUSTER_CERT",
        hide_env_values = true,
        value_name = "FILE"
    )]
    cert: Option<PathBuf>,

    /// The key of that certificate (PEM)
    #[arg(
        id = "tls-key",
        long = "key",
        global = true,
        env = "MUSTER_KEY",
        hide_env_values = true,
        value_name = "FILE"
    )]
    key: Option<PathBuf>,

    /// How values are printed: simple, extended (or wide) or json
    #[arg(short, long, global = true, value_enum, default_value_t, hide_possible_values = true)]
    #[arg(value_name = "FORMAT")]
    output: Output,

    /// Read this file or folder instead of the system's configuration; may be given several times
    #[arg(long, global = true, env = "MUSTER_CONFIG", hide_env_values = true, value_delimiter = ':')]
    #[arg(value_name = "PATH")]
    config: Option<Vec<PathBuf>>,
}

/// What `--output` takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Output {
    #[default]
    Simple,
    #[value(alias = "wide")]
    Extended,
    Json,
    #[value(hide = true)]
    Env,
    #[value(hide = true)]
    Hosts,
    #[value(hide = true)]
    Haproxy,
    #[value(hide = true)]
    Prometheus,
}

impl Output {
    /// The format that every command has, or that of a list of services.
    fn split(self) -> (Format, Option<Form>) {
        match self {
            Self::Simple => (Format::Simple, None),
            Self::Extended => (Format::Extended, None),
            Self::Json => (Format::Json, None),
            Self::Env => (Format::Simple, Some(Form::Env)),
            Self::Hosts => (Format::Simple, Some(Form::Hosts)),
            Self::Haproxy => (Format::Simple, Some(Form::Haproxy)),
            Self::Prometheus => (Format::Simple, Some(Form::Prometheus)),
        }
    }
}

/// Global flags with the configuration read.
#[derive(Debug)]
pub struct Context {
    /// How values are printed.
    pub output: Format,
    /// The form of a list of services, which `muster heartbeat ls` alone has.
    pub form: Option<Form>,
    config: Config,
    endpoints: Option<Vec<String>>,
    timeout: Option<Duration>,
    username: Option<String>,
    /// Authority, certificate and key.
    tls: [Option<PathBuf>; 3],
    /// Whether somebody may be asked for a password.
    asks: bool,
}

impl Context {
    /// Reads the configuration that `global` names.
    ///
    /// # Errors
    /// A configuration that cannot be used: exit status 64.
    pub fn load(global: Global) -> Result<Self, Failure> {
        if let Some(missing) = global.config.iter().flatten().find(|path| !path.exists()) {
            return Err(Failure::usage(format!("--config: {} does not exist", missing.display())));
        }
        let paths = global.config.unwrap_or_else(|| DEFAULT_PATHS.iter().map(PathBuf::from).collect());
        let config = Config::load(&paths, std::env::vars())?;
        let Global { output, endpoints, timeout, username, cacert, cert, key, .. } = global;
        let (output, form) = output.split();
        Ok(Self { output, form, config, endpoints, timeout, username, tls: [cacert, cert, key], asks: true })
    }

    /// For where nobody can answer: a password that is missing is an error.
    pub fn without_questions(self) -> Self {
        Self { asks: false, ..self }
    }

    /// What files and environment say of one section; flags go over it afterwards.
    ///
    /// # Errors
    /// A bad value: exit status 64.
    pub fn section<T: Section>(&self) -> Result<T, Failure> {
        Ok(self.config.section()?)
    }

    /// Whether anything is said of TLS towards the store.
    ///
    /// # Errors
    /// As [`Context::section`].
    pub fn has_client_tls(&self) -> Result<bool, Failure> {
        let said = self.tls.iter().any(Option::is_some);
        Ok(said || self.section::<ClientFragment>()?.tls.is_some())
    }

    /// How a helper reaches the store: with the machine's certificate, where there is one.
    ///
    /// # Errors
    /// As [`Context::client_settings`].
    pub fn machine_settings(&self) -> Result<ClientSettings, Failure> {
        self.client_settings_as(ClientTlsFragment::of_machine)
    }

    /// How to reach the store.
    ///
    /// # Errors
    /// An endpoint that is no URL, a name that is none: exit status 64.
    pub fn client_settings(&self) -> Result<ClientSettings, Failure> {
        self.client_settings_as(|tls| tls)
    }

    /// Adds the source of an invalid setting, or the hint for a machine without a cluster, to a failure.
    pub fn advised(&self, failure: Failure) -> Failure {
        let message = match self.no_cluster_hint() {
            Some(hint) if failure.message.contains(NO_STORE) && !failure.message.contains(hint) => {
                format!("{}\n{hint}", failure.message)
            }
            _ if failure.code == USAGE => self.with_source(failure.message),
            _ => failure.message,
        };
        Failure { message, ..failure }
    }

    /// Returns the line to print when the store is unreachable, or `None` if endpoints are configured.
    pub fn no_cluster_hint(&self) -> Option<&'static str> {
        let has_endpoints = self.endpoints.is_some()
            || self.section::<ClientFragment>().is_ok_and(|client| client.endpoints.is_some());
        (!has_endpoints).then_some("muster: no cluster is configured on this machine: run muster init or muster join, or pass --endpoints")
    }

    /// Appends the file or variable to an error of the form `section.key: …`, unless a flag overrides that key.
    pub fn with_source(&self, error: String) -> String {
        let Some((key, _)) = error.split_once(": ") else { return error };
        let is_overridden = match key {
            "client.endpoints" => self.endpoints.is_some(),
            "client.request_timeout" => self.timeout.is_some(),
            "client.username" => self.username.is_some(),
            _ if key.starts_with("client.tls.") => self.tls.iter().any(Option::is_some),
            _ => {
                let flag = format!("--{}", key.rsplit('.').next().unwrap_or(key).replace('_', "-"));
                std::env::args_os()
                    .any(|word| word.to_string_lossy().split('=').next() == Some(flag.as_str()))
            }
        };
        match self.config.describe_source(key) {
            Some(source) if !is_overridden && !key.contains(' ') => format!("{error} ({source})"),
            _ => error,
        }
    }

    fn client_settings_as(
        &self,
        identity: impl FnOnce(ClientTlsFragment) -> ClientTlsFragment,
    ) -> Result<ClientSettings, Failure> {
        let mut fragment: ClientFragment = self.section()?;
        fragment.endpoints = self.endpoints.clone().or(fragment.endpoints);
        fragment.request_timeout = self.timeout.map(Span).or(fragment.request_timeout);
        fragment.tls = fragment.tls.map(identity);
        let [authority, cert, key] = self.tls.clone();
        if authority.is_some() || cert.is_some() || key.is_some() {
            let tls = fragment.tls.get_or_insert_default();
            tls.trusted_ca_file = authority.or(tls.trusted_ca_file.take());
            // A certificate and a key of different origin would not belong together.
            if cert.is_some() || key.is_some() {
                (tls.cert_file, tls.key_file) = (cert, key);
            }
        }
        if let Some(given) = &self.username {
            // Who gives a name needs no certificate, and root's key in the configuration is root's alone to read.
            if let Some(tls) = &mut fragment.tls
                && [&self.tls[1], &self.tls[2]].iter().all(|flag| flag.is_none())
                && tls.key_file.as_ref().is_some_and(|key| is_kept_from_us(key))
            {
                (tls.cert_file, tls.key_file) = (None, None);
            }
            let (username, password) = match given.split_once(':') {
                Some((username, password)) => (username, Some(password.to_string())),
                None => (given.as_str(), fragment.password.take()),
            };
            fragment.username = Some(username.into());
            fragment.password = match password {
                None if fragment.password_file.is_some() => None,
                None if !self.asks => return Err(Failure::new("a password is needed")),
                None => Some(password::ask("Password: ", Voice::Muster)?),
                given => given,
            };
        }
        Ok(fragment.try_into()?)
    }
}

fn is_kept_from_us(file: &Path) -> bool {
    std::fs::File::open(file).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ClientError;

    #[test]
    fn the_clients_words_are_known() {
        assert!(ClientError::Unavailable { attempts: Vec::new() }.to_string().starts_with(NO_STORE));
    }
}
