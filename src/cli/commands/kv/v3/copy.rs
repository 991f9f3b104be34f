//! `copy` and `make-mirror`, which copy keys from one store to another.

use std::cell::Cell;
use std::time::Duration;

use muster_client::V3Client;
use muster_client::copy::{
    CopiedKeys, CopyError, CopyFindings, CopyOptions, Exposure, Pruner, RangeMirror, copy_range,
    exposure_of_range,
};
use muster_config::ClientSettings;
use muster_daemon::signals::ShutdownSignals;
use muster_proto::Bytes;

use super::arguments::V3CommandArgs;
use super::context::{V3Context, settings_from_flags};
use super::keys::prefix_range;
use super::output::{bad_arguments, print_json};
use crate::Failure;
use crate::terminal::consent::Consent;
use crate::terminal::signals::SIGINT_STATUS;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn copy(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    args.require_operands(0..=1, "copy takes at most one prefix")?;
    if args.string_flag_value("from").is_empty() {
        return Err(bad_arguments("copy needs --from URLS"));
    }
    let mut source = settings_from_flags(args.string_flag_value("from"), args, "from-", context.style)?;
    source.request_timeout = context.settings.request_timeout;
    let copy = KeyCopy {
        source: &source,
        destination: &context.client,
        settings: &context.settings,
        prefix: &args.operand(0),
        prunes: args.is_flag_enabled("prune"),
        discards_history: args.is_flag_enabled("discard-history"),
        consent: args.consent(),
    };
    copy.run(context.is_json_required()).await
}

/// A copy of the v3 keys with `prefix` and their leases.
pub(crate) struct KeyCopy<'a> {
    pub source: &'a ClientSettings,
    pub destination: &'a V3Client,
    /// The settings of `destination`.
    pub settings: &'a ClientSettings,
    pub prefix: &'a [u8],
    pub prunes: bool,
    pub discards_history: bool,
    pub consent: Consent,
}

impl KeyCopy<'_> {
    pub(crate) async fn run(&self, prints_json: bool) -> Result<(), Failure> {
        let (source, range) =
            (V3Client::new(&self.source.clone().with_user_from_urls())?, prefix_range(self.prefix));
        if self.prunes && self.prefix.last().is_some_and(|last| !b"/:".contains(last)) {
            return Err(Failure::new(format!(
                "as a v3 prefix, {0} also covers {0}-other; to prune, pass {0}/",
                self.prefix.escape_ascii()
            )));
        }
        self.consent.confirm(exposure_question(
            exposure_of_range(self.source, range.clone()).await,
            exposure_of_range(self.settings, range.clone()).await,
        ))?;
        let pruner = self.prunes.then(new_pruner);
        let options = CopyOptions { pruner: pruner.as_ref(), discards_history: self.discards_history };
        let copying = Box::pin(copy_range(&source, self.destination, self.settings, range, options));
        let CopiedKeys { keys, leases, revision, findings } =
            until_interrupted(copying, pruner.as_ref()).await?;
        print_findings(&findings, self.prunes, "revision");
        if leases > 0 {
            errln!(
                "muster: restart the clients that wait for a lock or an election; some libraries would wait for ever"
            );
        }
        if prints_json {
            let (extra, removed) = (findings.extra.len(), findings.removed);
            return print_json(&format!(
                r#"{{"keys":{keys},"leases":{leases},"revision":{revision},"extra":{extra},"removed":{removed}}}"#
            ));
        }
        let (keys, leases) = (count(keys, "key"), count(leases, "lease"));
        outln!("copied {keys} and {leases}, as of revision {revision} of the source store");
        print_removed_count(&findings)
    }
}

pub(crate) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

pub(crate) fn exposure_question(source: Exposure, destination: Exposure) -> Option<&'static str> {
    (destination > source).then_some(
        "The source store protects these keys, but this store serves them to clients without credentials, and users and \
         roles are not copied; see `muster help security`. Copy them anyway?",
    )
}

fn shown(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) if !text.contains(char::is_control) => text.to_string(),
        _ => key.escape_ascii().to_string(),
    }
}

pub(crate) fn new_pruner() -> Pruner {
    Pruner::new(|key| errln!("muster: removed {}", shown(key)))
}

/// Runs `copying` until it ends, or until a signal has arrived and every removed key has been named.
pub(crate) async fn until_interrupted<T>(
    copying: impl Future<Output = Result<T, CopyError>>,
    pruner: Option<&Pruner>,
) -> Result<T, Failure> {
    let Some(pruner) = pruner else { return Ok(copying.await?) };
    let mut signals = ShutdownSignals::listen_with_hup_and_quit()?;
    let interrupted = async {
        signals.recv().await;
        pruner.pause().await
    };
    tokio::select! {
        copied = copying => Ok(copied?),
        _ = interrupted => Err(Failure::with_code(SIGINT_STATUS, "interrupted; repeat the command to finish the copy")),
    }
}

/// `counter` is what the API calls the position of a store: `index` or `revision`.
pub(crate) fn print_findings(findings: &CopyFindings, prunes: bool, counter: &str) {
    let outcome =
        if prunes { "it stays, because it has changed or is not empty" } else { "--prune removes it" };
    for key in &findings.extra {
        errln!("muster: the source lacks {}; {outcome}", shown(key));
    }
    if let Some(reason) = &findings.not_raised {
        errln!(
            "muster: restart the clients that watch, or they miss writes: cannot raise this store's {counter} above the \
             source's; {reason}"
        );
    }
}

pub(crate) fn print_removed_count(findings: &CopyFindings) -> Result<(), Failure> {
    if findings.removed > 0 {
        outln!("removed {} that the source lacks", count(findings.removed, "key"));
    }
    Ok(())
}

pub(super) async fn make_mirror(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let destination = args.single_operand("make-mirror takes one destination argument")?;
    let (prefix, new_prefix) =
        match (args.string_flag_value("dest-prefix"), args.is_flag_enabled("no-dest-prefix")) {
            ("", false) => (args.string_flag_value("prefix"), args.string_flag_value("prefix")),
            (new_prefix @ "", true) | (new_prefix, false) => (args.string_flag_value("prefix"), new_prefix),
            _ => {
                return Err(bad_arguments(
                    "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
                ));
            }
        };
    let mut settings = settings_from_flags(&destination, args, "dest-", context.style)?;
    settings.request_timeout = context.settings.request_timeout;
    let destination = V3Client::new(&settings)?.with_retry_until_timeout();
    let rename = |key: &[u8]| {
        Bytes::from([new_prefix.as_bytes(), key.get(prefix.len()..).unwrap_or_default()].concat())
    };
    let has_warned = Cell::new(false);
    let on_leased_key = |key: &[u8]| {
        if !has_warned.replace(true) {
            context.warn(&format!(
                "keys such as {} lose their lease and their order, so a lock can change its holder; move held locks with \
                 a snapshot, see `muster help moving`",
                key.escape_ascii()
            ));
        }
    };
    let mirror = RangeMirror {
        source: &context.client,
        destination: &destination,
        range: prefix_range(prefix.as_bytes()),
        rename: &rename,
        on_leased_key: &on_leased_key,
        start_revision: args.integer_flag_value("rev"),
        max_operations: match args.unsigned_flag_value("max-txn-ops")? {
            0 => usize::MAX,
            count => count,
        },
        total: Cell::new(0),
    };
    let mut mirroring = Box::pin(mirror.run());
    loop {
        match tokio::time::timeout(PROGRESS_INTERVAL, &mut mirroring).await {
            Ok(Err(CopyError::Replay(error))) => return Err(context.to_failure(&error)),
            Ok(outcome) => return Ok(outcome?),
            Err(_) => outln!("{}", mirror.total.get()),
        }
    }
}
