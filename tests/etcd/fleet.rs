//! Checks the fleet API, backed by real agents, against the status codes and messages of fleet 1.0.0.

use std::sync::Arc;

use serde_json::{Value, json};
use tokio::task::{spawn_blocking, spawn_local};

use muster_agent::api::AgentApi;
use muster_client::{Client, PutOptions};
use muster_config::{ClientFragment, ClientSettings};
use muster_daemon::http::HttpServer;

use crate::common;
use common::etcd::Etcd;
use common::http::{Connection, RawResponse};
use common::machines::*;

const UNIT_PATH: &str = "/fleet/v1/units/a.service";

/// Starts the API server and returns its URL.
async fn serve(etcd: &Etcd) -> String {
    let fragment = ClientFragment { endpoints: Some(vec![etcd.url()]), ..ClientFragment::default() };
    let settings = ClientSettings::try_from(fragment).expect("valid settings");
    let client = Client::new(&settings).expect("a client");
    let api = Arc::new(AgentApi::new(client, settings, None).expect("an API"));
    let listener = HttpServer::bind_plaintext("127.0.0.1:0".parse().expect("an address"))
        .await
        .expect("bind the listener");
    let url = format!("http://{}", listener.local_addr().expect("the local address"));
    spawn_local(api.serve(listener));
    url
}

async fn send_request(url: &str, method: &str, path: &str, headers: &str, body: &str) -> RawResponse {
    let (url, method) = (url.to_string(), method.to_string());
    let text = format!(
        "{method} {path} HTTP/1.1\r\nHost: fleet\r\n{headers}Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let exchange = spawn_blocking(move || {
        let mut connection = Connection::open(&url)?;
        connection.send_raw(text.as_bytes())?;
        let head = connection.read_head()?;
        connection.read_body(&method, head)
    });
    exchange.await.expect("no panic").expect("a response")
}

async fn get(url: &str, path: &str) -> Value {
    let response = send_request(url, "GET", path, "", "").await;
    assert_eq!(
        (response.status, response.header("server")),
        (200, Some("fleetd/1.0.0")),
        "{path}: {}",
        response.text()
    );
    response.json()
}

async fn put(url: &str, path: &str, body: Value) -> RawResponse {
    send_request(url, "PUT", path, "Content-Type: application/json\r\n", &body.to_string()).await
}

fn options(more: &[(&str, &str, &str)]) -> Value {
    let first = [("Service", "ExecStart", "/bin/sleep infinity")];
    let option = |(section, name, value): &(&str, &str, &str)| json!({ "section": section, "name": name, "value": value });
    first.iter().chain(more).map(option).collect()
}

/// Lists the machines without `primaryIP`, which an agent adds when it first refreshes its registration.
async fn machines_without_addresses(url: &str) -> Value {
    let mut list = get(url, "/fleet/v1/machines").await;
    for machine in list.get_mut("machines").and_then(Value::as_array_mut).into_iter().flatten() {
        machine.as_object_mut().expect("a machine").remove("primaryIP");
    }
    list
}

#[test]
fn unit_lifecycle_works_through_fleet_api() {
    with_etcd(async |etcd| {
        let mut machine = Machine::new("m1");
        machine.start_agent(&etcd);
        let url = &serve(&etcd).await;
        until("the machine", async || get(url, "/fleet/v1/machines").await != json!({})).await;
        assert_eq!(machines_without_addresses(url).await, json!({ "machines": [{ "id": "m1" }] }));
        for nothing in ["/fleet/v1/units", "/fleet/v1/state", "/v1-alpha/units"] {
            assert_eq!(get(url, nothing).await, json!({}), "{nothing}");
        }
        let created = put(url, UNIT_PATH, json!({ "name": "a.service", "options": options(&[]) })).await;
        assert_eq!((created.status, created.text().as_str()), (201, ""));
        let unit = get(url, UNIT_PATH).await;
        let known = json!({ "currentState": "inactive", "desiredState": "inactive", "name": "a.service", "options": options(&[]) });
        assert_eq!(unit, known);

        let transition_to = async |desired: &str, active: Option<&str>| {
            assert_eq!(put(url, UNIT_PATH, json!({ "desiredState": desired })).await.status, 204);
            until(desired, async || get(url, UNIT_PATH).await["currentState"] == desired).await;
            until("its state", async || {
                let states = get(url, "/fleet/v1/state?unitName=a.service").await;
                states["states"][0]["systemdActiveState"].as_str() == active
            })
            .await;
        };
        transition_to("launched", Some("active")).await;
        assert_eq!(get(url, UNIT_PATH).await["machineID"], "m1");
        let state = get(url, "/fleet/v1/state/a.service").await;
        assert_eq!(state["machineID"], "m1");
        assert_eq!(state["hash"].as_str().map(str::len), Some(40));
        assert_eq!(get(url, "/fleet/v1/state?machineID=m2").await, json!({}));
        transition_to("loaded", Some("inactive")).await;
        transition_to("launched", Some("active")).await;

        // A different unit file replaces the unit. An identical one does not.
        let again = json!({ "desiredState": "launched", "options": options(&[]) });
        assert_eq!(put(url, UNIT_PATH, again).await.status, 204);
        let other = options(&[("Unit", "Description", "another")]);
        let replaced = put(url, UNIT_PATH, json!({ "desiredState": "launched", "options": other })).await;
        assert_eq!(replaced.status, 201, "{}", replaced.text());
        assert_eq!(get(url, UNIT_PATH).await["options"], other);
        transition_to("inactive", None).await;
        assert_eq!(send_request(url, "DELETE", UNIT_PATH, "", "").await.status, 204);
        assert_eq!(send_request(url, "GET", UNIT_PATH, "", "").await.status, 404);
        let left = client(&etcd).read_tree("/muster/files").await.expect("create a directory");
        assert!(left.files.is_empty(), "{left:?}");
    });
}

#[test]
fn errors_match_fleet_status_and_message() {
    with_etcd(async |etcd| {
        let url = &serve(&etcd).await;
        assert_eq!(put(url, UNIT_PATH, json!({ "options": options(&[]) })).await.status, 201);
        let template = "/fleet/v1/units/t@.service";
        assert_eq!(put(url, template, json!({ "options": options(&[]) })).await.status, 201);
        let both = options(&[("X-Fleet", "Global", "true"), ("X-Fleet", "MachineID", "m1")]);
        let none = json!({});
        for (path, body, status, expected) in [
            ("/fleet/v1/units/b.service", none.clone(), 409, "unit does not exist and options field empty"),
            (UNIT_PATH, none.clone(), 409, "must provide DesiredState to update existing unit"),
            (
                UNIT_PATH,
                json!({ "name": "b.service" }),
                400,
                "name in URL \"a.service\" differs from unit name in request body \"b.service\"",
            ),
            ("/fleet/v1/units/a", json!({ "options": options(&[]) }), 400, "unit name must contain \".\""),
            ("/fleet/v1/units/a.foo", json!({ "options": options(&[]) }), 400, "invalid unit type: \"foo\""),
            (
                "/fleet/v1/units/a%20b.service",
                json!({ "options": options(&[]) }),
                400,
                "invalid character ' ' in unit name",
            ),
            (
                "/fleet/v1/units/b.service",
                json!({ "options": both }),
                400,
                "MachineID cannot be used with Global",
            ),
            (template, json!({ "desiredState": "launched" }), 400, "cannot activate template \"t@.service\""),
            (UNIT_PATH, json!({ "desiredState": "weird" }), 400, "invalid desired state"),
        ] {
            let response = put(url, path, body.clone()).await;
            let error = &response.json()["error"];
            assert_eq!(
                (response.status, error["code"].as_u64()),
                (status, Some(status.into())),
                "{path} {body}: {error}"
            );
            assert!(
                error["message"].as_str().is_some_and(|message| message.starts_with(expected)),
                "{path} {body}: {error}"
            );
        }
        assert_eq!(get(url, UNIT_PATH).await["desiredState"], "inactive");
        let json = "Content-Type: application/json; charset=utf-8\r\n";
        for (method, path, headers, body, status) in [
            ("PUT", UNIT_PATH, "", "{}", 415),
            ("PUT", UNIT_PATH, "Content-Type: text/plain\r\n", "{}", 415),
            ("PUT", UNIT_PATH, json, "{", 400),
            ("PUT", UNIT_PATH, json, "", 400),
            ("PUT", UNIT_PATH, json, "{\"desiredState\":\"inactive\"}", 204),
            ("GET", "/", "", "", 405),
            ("GET", "/fleet/v1", "", "", 405),
            ("GET", "/fleet/v1/units/", "", "", 404),
            ("GET", "/fleet/v2/units", "", "", 404),
            ("GET", "/fleet/v1/units/missing.service", "", "", 404),
            ("DELETE", "/fleet/v1/units/missing.service", "", "", 404),
            ("GET", "/fleet/v1/state/missing.service", "", "", 404),
            ("GET", "/fleet/v1/units?nextPageToken=x", "", "", 400),
            ("PUT", "/fleet/v1/units", json, "{}", 405),
            ("POST", UNIT_PATH, json, "{}", 405),
            ("POST", "/fleet/v1/state", json, "{}", 405),
            ("POST", "/fleet/v1/machines", json, "{}", 405),
            ("POST", "/fleet/v1/discovery", json, "{}", 400),
        ] {
            let response = send_request(url, method, path, headers, body).await;
            assert_eq!(response.status, status, "{method} {path} {headers:?} {body}: {}", response.text());
            assert!(
                status < 400 || response.json()["error"]["code"] == status,
                "{method} {path}: {}",
                response.text()
            );
        }
    });
}

#[test]
fn pagination_returns_each_unit_once() {
    with_etcd(async |etcd| {
        let url = &serve(&etcd).await;
        let store = client(&etcd);
        launch(&store, "u@0.service", PLAIN_UNIT).await;
        let record = read::<Value>(&store, "/muster/units/u@0.service").await.expect("a record").to_string();
        for number in 1..1000 {
            let put = PutOptions { value: Some(record.clone()), ..PutOptions::default() };
            store.put(&format!("/muster/units/u@{number}.service"), &put).await.expect("a unit");
        }
        let (mut path, mut names, mut pages) = ("/fleet/v1/units".to_string(), Vec::new(), 0);
        loop {
            let page = get(url, &path).await;
            let units = page["units"].as_array().expect("units");
            assert_eq!(units.len(), 100);
            names.extend(units.iter().map(|unit| unit["name"].to_string()));
            pages += 1;
            // Later pages come from the same snapshot, so this deletion must not affect them.
            store
                .delete(&format!("/muster/units/u@{}.service", 999 - pages), &Default::default())
                .await
                .expect("delete a unit");
            match page["nextPageToken"].as_str() {
                Some(token) => path = format!("/fleet/v1/units?nextPageToken={token}"),
                None => break,
            }
        }
        names.sort();
        names.dedup();
        assert_eq!((pages, names.len()), (10, 1000));
    });
}

#[test]
fn patched_metadata_affects_placement() {
    with_etcd(async |etcd| {
        let mut machines = ["m1", "m2"].map(Machine::new);
        machines.iter_mut().for_each(|machine| machine.start_agent(&etcd));
        let url = &serve(&etcd).await;
        let machine = async |index: usize| machines_without_addresses(url).await["machines"][index].clone();
        until("both machines", async || machine(1).await["id"] == "m2").await;
        let patch = async |operations: Value| {
            send_request(url, "PATCH", "/fleet/v1/machines", "", &operations.to_string()).await
        };
        let set = json!([{ "op": "add", "path": "/m2/metadata/role", "value": { "value": "db" } }]);
        assert_eq!(patch(set).await.status, 204);
        assert_eq!(machine(1).await, json!({ "id": "m2", "metadata": { "role": "db" } }));
        let wants = options(&[("X-Fleet", "MachineMetadata", "role=db")]);
        assert_eq!(
            put(url, UNIT_PATH, json!({ "desiredState": "launched", "options": wants })).await.status,
            201
        );
        until("the unit there", async || machines[1].is_active("a.service")).await;
        let unknown = json!([{ "op": "add", "path": "/m3/metadata/role", "value": "db" }]);
        assert_eq!(patch(unknown).await.status, 404);
        let half = json!([
            { "op": "remove", "path": "/m2/metadata/role" }, { "op": "move", "path": "/m2/metadata/role" },
        ]);
        assert_eq!(patch(half).await.status, 400);
        assert_eq!(machine(1).await["metadata"]["role"], "db", "all or nothing");
        assert_eq!(patch(json!([{ "op": "remove", "path": "/m2/metadata/role" }])).await.status, 204);
        assert_eq!(machine(1).await, json!({ "id": "m2" }));
    });
}
