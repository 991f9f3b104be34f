//! Renders a backup's summary as text or JSON.

use std::path::Path;

use jiff::Timestamp;
use serde::Serialize;

use muster_base::util::text::to_hex;
use muster_store::{BackupSummary, KeyCounts, V3Counts};

use super::display_name;
use crate::{Failure, Format};

#[derive(Serialize)]
struct BackupSummaryJson<'a> {
    file: &'a str,
    index: u64,
    #[serde(flatten)]
    counts: KeyCounts,
    #[serde(skip_serializing_if = "Option::is_none")]
    v3: Option<V3Counts>,
    bytes: u64,
    sha256: String,
    cluster: String,
    member: String,
    #[serde(rename = "taken")]
    created_at: String,
    version: &'a str,
    /// Absent if the backup has no secrets.
    #[serde(skip_serializing_if = "Option::is_none")]
    secret_key: Option<bool>,
}

/// Returns the lines about the backup's v3 data; none if it has no such data.
pub(crate) fn render_v3_counts(summary: &BackupSummary) -> String {
    summary.v3.map_or_else(String::new, |V3Counts { revision, keys, leases, .. }| {
        format!("V3 revision: {revision}\nV3 keys: {keys}\nV3 leases: {leases}\n")
    })
}

/// Formats the number of keys in a backup. If the backup has v3 data, gives separate counts for v2 and v3.
pub(crate) fn render_key_count(summary: &BackupSummary) -> String {
    match summary.v3 {
        Some(v3) => format!("{} v2 keys, {} v3 keys", summary.counts.keys, v3.keys),
        None => format!("{} keys", summary.counts.keys),
    }
}

pub(crate) fn render_summary(
    path: &Path,
    summary: &BackupSummary,
    format: Format,
) -> Result<String, Failure> {
    let BackupSummary { info, index, counts, bytes, sha256, .. } = summary;
    let taken = Timestamp::from_nanosecond(info.created_unix_nanos.into())
        .map_or_else(|_| "-".into(), |t| t.to_string());
    let (checksum, file) = (to_hex(sha256), display_name(path));
    let (cluster, member) = (format!("{:x}", info.cluster_id), format!("{:x}", info.member_id));
    let secret_key = summary.has_secrets.then_some(!info.secret_keys.is_empty());
    match format {
        Format::Json => {
            let (index, counts, bytes, version) = (*index, *counts, *bytes, &*info.version);
            let document = BackupSummaryJson {
                file: &file,
                index,
                counts,
                v3: summary.v3,
                bytes,
                sha256: checksum,
                cluster,
                member,
                created_at: taken,
                version,
                secret_key,
            };
            serde_json::to_string(&document).map(|text| text + "\n").map_err(Failure::new)
        }
        Format::Simple | Format::Extended => {
            let KeyCounts { keys, directories, expiring } = counts;
            let mut text =
                format!("File: {file}\nIndex: {index}\nKeys: {keys}\nBytes: {bytes}\nSHA-256: {checksum}\n");
            text += &render_v3_counts(summary);
            text += match secret_key {
                Some(true) => "Secret key: included; this file reveals all secrets (see --no-secret-key)\n",
                Some(false) => "Secret key: not included\n",
                None => "",
            };
            if format == Format::Extended {
                text += &format!("Directories: {directories}\nExpiring: {expiring}\n");
                text += &format!(
                    "Taken: {taken}\nCluster: {cluster}\nMember: {member}\nVersion: {}\n",
                    info.version
                );
            }
            Ok(text)
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_store::BackupInfo;

    use super::*;

    #[test]
    fn summary_renders_as_json_and_text() {
        let info = BackupInfo {
            cluster_id: 10,
            member_id: 11,
            created_unix_nanos: 0,
            version: "1.2".into(),
            secret_keys: Vec::new(),
        };
        let counts = KeyCounts { keys: 1, directories: 2, expiring: 3 };
        let (sha256, chain) = ([7; 32], [0; 32]);
        let needs = muster_format::CURRENT_VERSION;
        let summary = BackupSummary {
            info,
            required_version: needs,
            index: 4,
            counts,
            v3: None,
            access: Default::default(),
            has_secrets: false,
            bytes: 5,
            sha256,
            chunks: 1,
            chunks_checksum: chain,
        };
        let checksum = "07".repeat(32);
        let json = render_summary(Path::new("b"), &summary, Format::Json).unwrap();
        assert_eq!(
            json,
            format!(
                "{{\"file\":\"b\",\"index\":4,\"keys\":1,\"directories\":2,\"expiring\":3,\"bytes\":5,\
                 \"sha256\":\"{checksum}\",\"cluster\":\"a\",\"member\":\"b\",\"taken\":\"1970-01-01T00:00:00Z\",\
                 \"version\":\"1.2\"}}\n"
            )
        );
        let simple = render_summary(Path::new("-"), &summary, Format::Simple).unwrap();
        assert_eq!(
            simple,
            format!("File: standard output\nIndex: 4\nKeys: 1\nBytes: 5\nSHA-256: {checksum}\n")
        );
    }
}
