//! Global flags and configuration, passed to every command.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::{Args, ValueEnum};

use muster_client::{ACCESS_DENIED_MESSAGE, StoreFault};
use muster_config::{
    AgentFragment, ClientFragment, ClientSettings, ClientTlsFragment, Config, ConfigSection,
    DEFAULT_AGENT_RUN_DIRECTORY, DEFAULT_AGENT_STATE_DIRECTORY, HumanDuration, default_paths,
    user_config_dir,
};
use muster_heartbeat::export::ServiceListFormat;
use muster_setup::remote::access::{AccessDirectory, ClusterAccess, RequiredAccess};

use super::terminal::password;
use super::terminal::say::{self, Format, MessageStyle};
use super::{EX_USAGE, Failure};

/// Flags that every command takes.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalArgs {
    /// Client URLs of store nodes, tried in turn; the scheme defaults to https if certificates are configured [default:
    /// 127.0.0.1:2379]
    #[arg(long, global = true, env = "MUSTER_ENDPOINTS", hide_env_values = true, value_delimiter = ',')]
    #[arg(value_name = "URLS")]
    endpoints: Option<Vec<String>>,

    /// Timeout of one request [default: 5s]
    #[arg(long, global = true, value_parser = humantime::parse_duration, value_name = "TIME")]
    pub(super) timeout: Option<Duration>,

    /// User to authenticate as. A password given here is visible in the process list; omit it to use MUSTER_PASSWORD,
    /// MUSTER_PASSWORD_FILE or a prompt
    #[arg(short, long, global = true, env = "MUSTER_USERNAME", hide_env_values = true)]
    #[arg(value_name = "USER[:PASSWORD]")]
    username: Option<String>,

    /// CA certificate for verifying servers (PEM) [default: the system's CAs]
    #[arg(
        id = "tls-cacert",
        long = "cacert",
        global = true,
        env = "MUSTER_CACERT",
        hide_env_values = true,
        value_name = "FILE"
    )]
    cacert: Option<PathBuf>,

    /// Client certificate (PEM)
    #[arg(
        id = "tls-cert",
        long = "cert",
        global = true,
        env = "MUSTER_CERT",
        hide_env_values = true,
        value_name = "FILE"
    )]
    cert: Option<PathBuf>,

    /// Private key of the client certificate (PEM)
    #[arg(
        id = "tls-key",
        long = "key",
        global = true,
        env = "MUSTER_KEY",
        hide_env_values = true,
        value_name = "FILE"
    )]
    key: Option<PathBuf>,

    /// Output format: simple, extended (or wide) or json
    #[arg(short, long, global = true, value_enum, default_value_t, hide_possible_values = true)]
    #[arg(value_name = "FORMAT")]
    output: OutputFlag,

    /// Read this file or directory instead of the system's configuration; may be repeated
    #[arg(long, global = true, env = "MUSTER_CONFIG", hide_env_values = true, value_delimiter = ':')]
    #[arg(value_name = "PATH")]
    config: Option<Vec<PathBuf>>,
}

/// Values of `--output`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum OutputFlag {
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
    #[value(hide = true)]
    Csv,
}

impl OutputFlag {
    /// Converts this `--output` value to a general [`Format`]. For export formats such as `hosts`, also returns the
    /// [`ServiceListFormat`] for `muster heartbeat ls`.
    fn to_formats(self) -> (Format, Option<ServiceListFormat>) {
        match self {
            Self::Simple | Self::Csv => (Format::Simple, None),
            Self::Extended => (Format::Extended, None),
            Self::Json => (Format::Json, None),
            Self::Env => (Format::Simple, Some(ServiceListFormat::Env)),
            Self::Hosts => (Format::Simple, Some(ServiceListFormat::Hosts)),
            Self::Haproxy => (Format::Simple, Some(ServiceListFormat::Haproxy)),
            Self::Prometheus => (Format::Simple, Some(ServiceListFormat::Prometheus)),
        }
    }
}

/// Global flags and the loaded configuration.
#[derive(Debug)]
pub struct Context {
    pub output: Format,
    /// Export format selected by `--output`, such as `hosts` or `haproxy`. Only `muster heartbeat ls` accepts these
    /// formats.
    pub service_format: Option<ServiceListFormat>,
    /// `--output csv`, which only `muster patch history` accepts.
    pub wants_csv: bool,
    config: Config,
    /// The directory that is read for the user's own settings, if there is one.
    pub access_directory: Option<PathBuf>,
    endpoints: Option<Vec<String>>,
    timeout: Option<Duration>,
    username: Option<String>,
    /// Values of `--cacert`, `--cert` and `--key`, in that order.
    tls_file_flags: [Option<PathBuf>; 3],
    /// Whether the command may prompt for a password.
    may_prompt: bool,
    /// Set with the first client settings; `None` unless this is a workstation that `muster init HOST…` has set up.
    cluster_access: OnceLock<Option<Arc<ClusterAccess>>>,
    /// Whether the command has asked for the role root.
    needs_root: AtomicBool,
}

/// Returns whether `muster init` has written `file` for a cluster that has none of `endpoints`. Its TLS settings would
/// keep the command from connecting.
fn is_access_to_another_store(file: &Path, endpoints: &[String]) -> bool {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let is_listed = |endpoint: &String| text.contains(endpoint.trim_end_matches('/'));
    muster_enrollment::is_generated_config(&text) && !endpoints.iter().any(is_listed)
}

impl Context {
    /// Loads the configuration from `--config` or the default paths. Fails with status 64 if it is invalid.
    pub(crate) fn load(global: GlobalArgs) -> Result<Self, Failure> {
        if let Some(missing) = global.config.iter().flatten().find(|path| !path.exists()) {
            return Err(Failure::usage(format!("--config: {} does not exist", missing.display())));
        }
        let access_directory = match global.config.as_deref() {
            None => user_config_dir(),
            Some([directory]) if directory.is_dir() => Some(std::path::absolute(directory)?),
            Some(_) => None,
        };
        let paths = global.config.unwrap_or_else(|| {
            let mut paths = default_paths();
            if let (Some(directory), Some(endpoints)) = (&access_directory, &global.endpoints) {
                paths.retain(|path| {
                    !path.starts_with(directory) || !is_access_to_another_store(path, endpoints)
                });
            }
            paths
        });
        let config = Config::load(&paths, muster_config::environment())?;
        let GlobalArgs { output, endpoints, timeout, username, cacert, cert, key, .. } = global;
        let wants_csv = output == OutputFlag::Csv;
        let (output, service_format) = output.to_formats();
        Ok(Self {
            output,
            service_format,
            wants_csv,
            config,
            access_directory,
            endpoints,
            timeout,
            username,
            tls_file_flags: [cacert, cert, key],
            may_prompt: true,
            cluster_access: OnceLock::new(),
            needs_root: AtomicBool::new(false),
        })
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    pub(crate) fn has_endpoints_flag(&self) -> bool {
        self.endpoints.is_some()
    }

    /// Makes a missing password an error instead of prompting for it.
    pub(crate) fn without_prompts(self) -> Self {
        Self { may_prompt: false, ..self }
    }

    /// Returns one configuration section from files and environment, without flags applied. Fails with status 64 on an
    /// invalid value.
    pub(crate) fn section<T: ConfigSection>(&self) -> Result<T, Failure> {
        Ok(self.config.section()?)
    }

    /// Returns whether a flag or the configuration sets any client TLS option.
    pub(crate) fn has_client_tls(&self) -> Result<bool, Failure> {
        let has_flag = self.tls_file_flags.iter().any(Option::is_some);
        Ok(has_flag || self.section::<ClientFragment>()?.tls.is_some())
    }

    /// Returns the client settings for daemons, which use the machine's certificate if there is one.
    pub(crate) fn machine_client_settings(&self) -> Result<ClientSettings, Failure> {
        self.client_settings_with_identity(ClientTlsFragment::with_machine_certificate)
    }

    /// Returns the client settings for a command that local units run. It acts as the machine if no user is configured.
    pub(crate) fn user_or_machine_client_settings(&self) -> Result<ClientSettings, Failure> {
        let has_username = self.username.is_some() || self.section::<ClientFragment>()?.username.is_some();
        self.client_settings_with_identity(|tls| {
            if has_username || tls.cert_file.is_some() { tls } else { tls.with_machine_certificate() }
        })
    }

    /// Like [`Self::user_or_machine_client_settings`], but a local user who may not read the machine's key stays anonymous.
    pub(crate) fn discovery_client_settings(&self) -> Result<ClientSettings, Failure> {
        let settings = self.user_or_machine_client_settings()?;
        match settings.tls.identity.as_ref().is_none_or(|files| std::fs::File::open(&files.key).is_ok()) {
            true => Ok(settings),
            false => self.client_settings(),
        }
    }

    /// Returns the store client settings from the configuration and the global flags. Fails with exit status 64 if a
    /// setting is invalid.
    pub(crate) fn client_settings(&self) -> Result<ClientSettings, Failure> {
        self.client_settings_with_identity(|tls| tls)
    }

    /// Returns the client settings for a command that may need more than an operator has. See [`Self::elevate`].
    pub(crate) fn client_settings_for(&self, required: RequiredAccess) -> Result<ClientSettings, Failure> {
        self.elevate(self.client_settings()?, required)
    }

    /// Makes `settings` act as root if the store denies the `required` access to a workstation's own certificate. The
    /// user could do the same through ssh and sudo on a member.
    pub(crate) fn elevate(
        &self,
        mut settings: ClientSettings,
        required: RequiredAccess,
    ) -> Result<ClientSettings, Failure> {
        self.needs_root.store(matches!(required, RequiredAccess::Root), Ordering::Relaxed);
        if let Some(access) = self.cluster_access()?
            && access.is_own_identity(&settings)
            && access.is_denied(&mut settings, required)?
        {
            match access.root_identity() {
                Ok(identity) => settings.tls.identity = Some(identity),
                // The command goes on, and reports the denial with its usual status.
                Err(error) => say::print_notice(&error.to_string()),
            }
        }
        Ok(settings)
    }

    /// Returns this workstation's access through ssh, if it has one.
    pub(crate) fn cluster_access(&self) -> Result<Option<&ClusterAccess>, Failure> {
        if self.cluster_access.get().is_none() {
            self.client_settings()?;
        }
        Ok(self.cluster_access.get().and_then(Option::as_deref))
    }

    /// Like [`Self::cluster_access`], unless the user has chosen other credentials. Those get no more than they have.
    pub(crate) fn own_cluster_access(&self) -> Result<Option<&ClusterAccess>, Failure> {
        match self.cluster_access()? {
            Some(access) if self.username.is_none() && access.is_own_identity(&self.client_settings()?) => {
                Ok(Some(access))
            }
            _ => Ok(None),
        }
    }

    /// Returns whether this computer only runs commands: it has a user's settings, and none of a machine.
    pub(crate) fn is_workstation(&self) -> bool {
        let directory = self.access_directory.clone().map(AccessDirectory);
        user_config_dir().is_some() && directory.is_some_and(|directory| directory.config_file().exists())
    }

    /// Adds a troubleshooting hint to a failure's message in four cases: a setting is invalid, the server has no v2
    /// API, the store is unreachable and no cluster is configured, or the role root is missing.
    pub(crate) fn add_hint_to_failure(&self, failure: Failure) -> Failure {
        let message = match self.no_cluster_hint() {
            Some(hint) if failure.fault == Some(StoreFault::Unreachable) => {
                format!("{}\n{hint}", failure.message)
            }
            _ if failure.fault == Some(StoreFault::NoV2Api) => format!(
                "{}\nmuster: if this is an etcd without the v2 API, set `api = 3` in [client], or MUSTER_CLIENT_API=3",
                failure.message
            ),
            _ if failure.code == EX_USAGE => self.append_setting_source(failure.message),
            _ if self.needs_root.load(Ordering::Relaxed)
                && failure.message.contains(ACCESS_DENIED_MESSAGE) =>
            {
                format!(
                    "{}\nmuster: this command needs the role root: run it as root on a store member, or ask for \
                 `muster user grant USER --roles root`",
                    failure.message
                )
            }
            _ => failure.message,
        };
        Failure { message, ..failure }
    }

    /// Returns a hint that this machine has no cluster configured, for use when the store is unreachable. Returns `None`
    /// if endpoints are configured.
    pub(crate) fn no_cluster_hint(&self) -> Option<&'static str> {
        let has_endpoints = self.endpoints.is_some()
            || self.section::<ClientFragment>().is_ok_and(|client| client.endpoints.is_some());
        (!has_endpoints).then_some("muster: no cluster is configured on this machine: run `muster init` or `muster join`, or pass --endpoints")
    }

    /// Extends a configuration error with the file or environment variable that set the invalid value. `error` must
    /// start with the setting's name (`section.key: …`). Returns `error` unchanged if the value came from a flag.
    pub(crate) fn append_setting_source(&self, error: String) -> String {
        let Some((key, _)) = error.split_once(": ") else { return error };
        let is_overridden = match key {
            "client.endpoints" => self.endpoints.is_some(),
            "client.request_timeout" => self.timeout.is_some(),
            "client.username" => self.username.is_some(),
            _ if key.starts_with("client.tls.") => self.tls_file_flags.iter().any(Option::is_some),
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

    fn client_settings_with_identity(
        &self,
        identity: impl FnOnce(ClientTlsFragment) -> ClientTlsFragment,
    ) -> Result<ClientSettings, Failure> {
        let mut fragment: ClientFragment = self.section()?;
        fragment.endpoints = self.endpoints.clone().or(fragment.endpoints);
        fragment.request_timeout = self.timeout.map(HumanDuration).or(fragment.request_timeout);
        fragment.tls = fragment.tls.map(identity);
        let [authority, cert, key] = self.tls_file_flags.clone();
        if authority.is_some() || cert.is_some() || key.is_some() {
            let tls = fragment.tls.get_or_insert_default();
            tls.trusted_ca_file = authority.or(tls.trusted_ca_file.take());
            // If `--cert` or `--key` is given, ignore both the configured certificate and the configured key. A
            // certificate and a key from different sources would not match.
            if cert.is_some() || key.is_some() {
                (tls.cert_file, tls.key_file) = (cert, key);
            }
        }
        if let Some(given) = &self.username {
            // With `--username` no certificate is needed, so drop the configured one if its key is unreadable.
            if let Some(tls) = &mut fragment.tls
                && [&self.tls_file_flags[1], &self.tls_file_flags[2]].iter().all(|flag| flag.is_none())
                && tls.key_file.as_ref().is_some_and(|key| is_permission_denied(key))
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
                None if !self.may_prompt => return Err(Failure::new("a password is needed")),
                None => Some(password::prompt("Password: ", MessageStyle::Muster)?),
                given => given,
            };
        }
        self.route(fragment.try_into()?)
    }

    /// Sends the connections of `settings` through a workstation's tunnel, which the first call starts.
    fn route(&self, settings: ClientSettings) -> Result<ClientSettings, Failure> {
        if self.cluster_access.get().is_none() {
            let directory = self.access_directory.clone().map(AccessDirectory);
            let open = |directory| match ClusterAccess::open(
                &directory,
                &settings,
                self.may_prompt,
                say::print_notice,
            ) {
                Ok(access) => access,
                // The direct way may be enough.
                Err(error) => {
                    say::print_warning(&format!("cannot use ssh: {error}"));
                    None
                }
            };
            let _ = self.cluster_access.set(directory.and_then(open));
        }
        Ok(match self.cluster_access.get() {
            Some(Some(access)) => access.route(settings, self.endpoints.is_some()),
            _ => settings,
        })
    }
}

pub(crate) struct AgentDirectories {
    pub run: PathBuf,
    pub state: PathBuf,
}

/// Returns the directories of this machine's agent, for the programs that must work despite an invalid configuration.
pub(crate) fn agent_directories(context: Option<&Context>) -> AgentDirectories {
    let agent = context.and_then(|context| context.section::<AgentFragment>().ok()).unwrap_or_default();
    AgentDirectories {
        run: agent.run_directory.unwrap_or_else(|| DEFAULT_AGENT_RUN_DIRECTORY.into()),
        state: agent.state_directory.unwrap_or_else(|| DEFAULT_AGENT_STATE_DIRECTORY.into()),
    }
}

fn is_permission_denied(file: &Path) -> bool {
    std::fs::File::open(file).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}
