//! Asks podman and Docker about all their containers.

use std::path::Path;
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;

use super::inspection::Inspection;
use crate::Bus;
use crate::transient::{self, TransientCommand, TransientUnitOutcome};

pub(super) const DOCKER_SOCKET: &str = "/run/docker.sock";
/// An inspection waits while the engine stops that container.
const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_ANSWER_BYTES: usize = 32 << 20;

/// podman runs as a transient service, because it cannot work in a sandbox.
pub(super) async fn inspect_podman(bus: &Bus) -> Result<Vec<Inspection>, String> {
    const SCRIPT: &str = r#"command -v podman >/dev/null || { echo false; exit; }; ids=$(podman ps --all --quiet) || exit
        if podman update --help 2>&1 | grep -q -e --restart; then echo false; else echo true; fi
        echo "$ids" | xargs -r podman container inspect"#;
    let command =
        TransientCommand::new("containers", ["/bin/sh", "-c", SCRIPT].map(String::from).into(), TIMEOUT);
    let run = |command| async move { transient::run(bus, &command).await };
    match transient::capture_output(command, MAX_ANSWER_BYTES as u64, run).await? {
        (TransientUnitOutcome::Exited(0), output) => parse_podman(&output).map_err(|error| error.to_string()),
        (outcome, _) => Err(format!("podman {outcome}")),
    }
}

fn parse_podman(output: &[u8]) -> serde_json::Result<Vec<Inspection>> {
    let mut values = serde_json::Deserializer::from_slice(output);
    let has_fixed_policies = bool::deserialize(&mut values)?;
    // xargs runs podman several times for a long list, and not at all for an empty one.
    let mut containers = values.into_iter::<Vec<Inspection>>().collect::<Result<Vec<_>, _>>()?.concat();
    containers.iter_mut().for_each(|container| container.has_fixed_policy = has_fixed_policies);
    Ok(containers)
}

#[derive(Deserialize)]
struct ListedContainer {
    #[serde(rename = "Id")]
    id: String,
}

/// Uses `ContainerList` and `ContainerInspect` of the Docker Engine API. A path without a version means the daemon's own.
pub(super) async fn inspect_docker(socket: &Path) -> Result<Vec<Inspection>, String> {
    let inspect = async {
        let listed: Option<Vec<ListedContainer>> = get(socket, "/containers/json?all=true").await?;
        let mut containers = Vec::new();
        for ListedContainer { id } in listed.ok_or("it has no list of containers")? {
            containers.extend(get::<Inspection>(socket, &format!("/containers/{id}/json")).await?);
        }
        Ok(containers)
    };
    let result: Result<_, Error> =
        tokio::time::timeout(TIMEOUT, inspect).await.unwrap_or_else(|late| Err(late.into()));
    result.map_err(|error| format!("{}: {error}", socket.display()))
}

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Returns `None` for status 404.
async fn get<T: DeserializeOwned>(socket: &Path, path: &str) -> Result<Option<T>, Error> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(UnixStream::connect(socket).await?)).await?;
    let request = Request::get(path).header("host", "localhost").body(String::new())?;
    let exchange = async move {
        let response = sender.send_request(request).await?;
        match response.status() {
            StatusCode::NOT_FOUND => Ok(None),
            StatusCode::OK => {
                let body = Limited::new(response.into_body(), MAX_ANSWER_BYTES).collect().await?;
                Ok(Some(serde_json::from_slice(&body.to_bytes())?))
            }
            status => Err(status.to_string().into()),
        }
    };
    // The connection ends when the exchange drops its sender, and its errors reach the exchange.
    tokio::join!(exchange, connection).0
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn docker_is_asked_for_each_container_that_still_exists() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let serve = async {
            for (path, status, body) in [
                ("json?all=true", 200, r#"[{"Id":"a1"},{"Id":"b2"}]"#),
                ("a1/json", 404, r#"{"message":"No such container: a1"}"#),
                ("b2/json", 200, r#"{"Name":"/web","State":{"Status":"running"}}"#),
                ("json?all=true", 500, "{}"),
            ] {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    stream.read_line(&mut head).await.unwrap();
                }
                assert!(head.starts_with(&format!("GET /containers/{path} ")), "{head}");
                let chunks = format!("{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
                let answer = format!("HTTP/1.1 {status} X\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}");
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        };
        let ask = async { (inspect_docker(&socket).await, inspect_docker(&socket).await) };
        let ((), (first, second)) = tokio::join!(serve, ask);
        assert_eq!(first.unwrap().len(), 1);
        assert!(second.unwrap_err().contains("500"));
    }
}
