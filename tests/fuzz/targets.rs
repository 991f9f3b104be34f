//! Fuzz targets, one for each parser of untrusted input. A target panics if the parser does or an invariant is violated.
//! `contrib/fuzz` includes this file and runs them under libFuzzer; the tests here replay and mutate the corpus in
//! `tests/data/fuzz`. The crates have their targets only with the feature `test-hooks`.

pub type FuzzTarget = fn(&[u8]);

/// Declares the fuzz targets and a corpus test for each.
macro_rules! targets {
    ($($name:ident: $target:path, $words:literal;)*) => {
        /// Name, function and description of every fuzz target.
        #[cfg(not(test))]
        pub const TARGETS: &[(&str, FuzzTarget, &str)] = &[$((stringify!($name), $target, $words)),*];

        #[cfg(test)]
        mod known_inputs_and_mutations_of_them_do_no_harm {
            $(
                #[test]
                fn $name() {
                    crate::fuzz::try_known_inputs(stringify!($name), $target);
                }
            )*
        }
    };
}

targets! {
    backup: muster_keyspace::fuzz::backup, "backups";
    certificate: muster_trust::fuzz::certificate, "what a caller's certificate says, and whether it is let in";
    command: muster_keyspace::fuzz::command, "commands in the log, and what they do to the keys";
    command_line: muster_model::fuzz::command_line, "commands of health checks and recovery actions";
    condition: muster_model::fuzz::condition, "conditions in unit files and of `muster wait`";
    config: muster_config::fuzz::config, "configuration files and variables";
    container: muster_systemd::containers::fuzz_inspection, "what podman and Docker say about a container";
    dns_answer: muster_client::srv::fuzz::dns_answer, "SRV records";
    etcd_config: muster_compat::fuzz::config_file, "etcd's YAML configuration file";
    forwarded_for: muster_dashboard::fuzz::forwarded_for, "X-Forwarded-For headers of dashboard requests";
    identity: muster_raft::fuzz::identity, "what a member knows of itself: version, watermark, id";
    job_calendar: muster_model::fuzz::job_calendar, "calendars of expected heartbeats, in crontab's and systemd's notation";
    journal_outputs: muster_systemd::journal::fuzz_journal_outputs, "the journal of several units, as text and as JSON";
    log_segment: muster_raft::fuzz::log_segment, "segments of the log, damaged and forged ones";
    image_name: muster_agent::images::fuzz_image_name, "the names of container images";
    mail: muster_client::mail::fuzz_mail, "URLs of mail channels, and the headers of mail";
    mount_table: muster_agent::mounts::fuzz_mount_table, "the kernel's list of mounts";
    package_history: muster_model::package_history::fuzz_history, "queries of the patch history, and the output of its scripts";
    patch_driver: muster_reboot::patch::driver::fuzz_freeze_output, "the output of patch drivers";
    peer_hello: muster_raft::fuzz::peer_hello, "what comes to the peer port before anybody is known";
    peer_message: muster_raft::fuzz::peer_message, "what members say to each other";
    probe_output: muster_setup::remote::fuzz_probe_output, "what a machine says about itself over ssh";
    record: muster_schedule::fuzz::record, "records of the helpers, and what the engine makes of them";
    request: muster_store::http::fuzz::request, "requests of clients, with their forms and other bodies";
    revocation_list: muster_trust::fuzz::revocation_list, "lists of revoked certificates";
    signing_request: muster_trust::fuzz::signing_request, "what a machine wants signed that joins";
    snapshot: muster_raft::fuzz::snapshot, "snapshots";
    socks_request: muster_setup::remote::fuzz_socks_request, "requests to the proxy in a workstation's command";
    status_output: muster_systemd::systemctl::fuzz_status_output, "`systemctl status` of several units";
    token: muster_trust::fuzz::token, "join tokens";
    url: muster_model::fuzz::url, "URLs of notification channels, and ping URLs";
    unit_file: muster_model::fuzz::unit_file, "unit files";
}
