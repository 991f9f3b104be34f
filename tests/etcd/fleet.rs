//! fleet's API as programs written for fleet meet it: requests, status codes and words as fleet 1.0.0 has them, with real agents behind it.

use crate::common;

use std::sync::Arc;

use common::etcd::Etcd;
use common::http::{Answer, Connection};
use common::machines::*;
use muster::agent::api::AgentApi;
use muster::client::{Client, PutOptions};
use muster::config::{ClientFragment, ClientSettings};
use muster::serve::HttpServer;
use serde_json::{Value, json};
use tokio::task::{spawn_blocking, spawn_local};

const UNIT: &str = "/fleet/v1/units/a.service";

/// Serves the API for a store; the address.
async fn serve(etcd: &Etcd) -> String {
    let fragment = ClientFragment { endpoints: Some(vec![etcd.url()]), ..ClientFragment::default() };
    let settings = ClientSettings::try_from(fragment).expect("good settings");
    let client = Client::new(&settings).expect("a client");
    let api = Arc::new(AgentApi::new(client, settings, None).expect("an API"));
    let door = HttpServer::bind_plaintext("127.0.0.1:0".parse().expect("an address")).await.expect("a door");
    let url = format!("http://{}", door.local_addr().expect("its address"));
    spawn_local(api.serve(door));
    url
}

/// One request with these headers and this body.
async fn ask(url: &str, method: &str, path: &str, headers: &str, body: &str) -> Answer {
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
    exchange.await.expect("no panic").expect("an answer")
}

async fn get(url: &str, path: &str) -> Value {
    let answer = ask(url, "GET", path, "", "").await;
    assert_eq!(
        (answer.status, answer.header("server")),
        (200, Some("fleetd/1.0.0")),
        "{path}: {}",
        answer.text()
    );
    answer.json()
}

async fn put(url: &str, path: &str, body: Value) -> Answer {
    ask(url, "PUT", path, "Content-Type: application/json\r\n", &body.to_string()).await
}

fn options(more: &[(&str, &str, &str)]) -> Value {
    let first = [("Service", "ExecStart", "/bin/sleep infinity")];
    let option = |(section, name, value): &(&str, &str, &str)| json!({ "section": section, "name": name, "value": value });
    first.iter().chain(more).map(option).collect()
}

#[test]
fn a_unit_goes_all_the_ways_that_fleets_clients_send_it() {
    in_a_cluster(async |etcd| {
        let mut machine = Machine::new("m1");
        machine.start_agent(&etcd);
        let url = &serve(&etcd).await;
        until("the machine", async || get(url, "/fleet/v1/machines").await != json!({})).await;
        assert_eq!(get(url, "/fleet/v1/machines").await, json!({ "machines": [{ "id": "m1" }] }));
        for nothing in ["/fleet/v1/units", "/fleet/v1/state", "/v1-alpha/units"] {
            assert_eq!(get(url, nothing).await, json!({}), "{nothing}");
        }
        let made = put(url, UNIT, json!({ "name": "a.service", "options": options(&[]) })).await;
        assert_eq!((made.status, made.text().as_str()), (201, ""));
        let unit = get(url, UNIT).await;
        let known = json!({ "currentState": "inactive", "desiredState": "inactive", "name": "a.service", "options": options(&[]) });
        assert_eq!(unit, known);

        let goes = async |desired: &str, active: Option<&str>| {
            assert_eq!(put(url, UNIT, json!({ "desiredState": desired })).await.status, 204);
            until(desired, async || get(url, UNIT).await["currentState"] == desired).await;
            until("its state", async || {
                let states = get(url, "/fleet/v1/state?unitName=a.service").await;
                states["states"][0]["systemdActiveState"].as_str() == active
            })
            .await;
        };
        goes("launched", Some("active")).await;
        assert_eq!(get(url, UNIT).await["machineID"], "m1");
        let state = get(url, "/fleet/v1/state/a.service").await;
        assert_eq!(state["machineID"], "m1");
        assert_eq!(state["hash"].as_str().map(str::len), Some(40));
        assert_eq!(get(url, "/fleet/v1/state?machineID=m2").await, json!({}));
        goes("loaded", Some("inactive")).await;
        goes("launched", Some("active")).await;

        // Another file replaces the unit, and the same one does not.
        let again = json!({ "desiredState": "launched", "options": options(&[]) });
        assert_eq!(put(url, UNIT, again).await.status, 204);
        let other = options(&[("Unit", "Description", "another")]);
        let replaced = put(url, UNIT, json!({ "desiredState": "launched", "options": other })).await;
        assert_eq!(replaced.status, 201, "{}", replaced.text());
        assert_eq!(get(url, UNIT).await["options"], other);
        goes("inactive", None).await;
        assert_eq!(ask(url, "DELETE", UNIT, "", "").await.status, 204);
        assert_eq!(ask(url, "GET", UNIT, "", "").await.status, 404);
        let left = client(&etcd).read_tree("/muster/files").await.expect("a folder");
        assert!(left.files.is_empty(), "{left:?}");
    });
}

#[test]
fn what_fleet_refuses_is_refused_with_its_status_and_its_words() {
    in_a_cluster(async |etcd| {
        let url = &serve(&etcd).await;
        assert_eq!(put(url, UNIT, json!({ "options": options(&[]) })).await.status, 201);
        let template = "/fleet/v1/units/t@.service";
        assert_eq!(put(url, template, json!({ "options": options(&[]) })).await.status, 201);
        let both = options(&[("X-Fleet", "Global", "true"), ("X-Fleet", "MachineID", "m1")]);
        let none = json!({});
        for (path, body, status, words) in [
            ("/fleet/v1/units/b.service", none.clone(), 409, "unit does not exist and options field empty"),
            (UNIT, none.clone(), 409, "must provide DesiredState to update existing unit"),
            (
                UNIT,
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
            (UNIT, json!({ "desiredState": "weird" }), 400, "invalid desired state"),
        ] {
            let answer = put(url, path, body.clone()).await;
            let error = &answer.json()["error"];
            assert_eq!(
                (answer.status, error["code"].as_u64()),
                (status, Some(status.into())),
                "{path} {body}: {error}"
            );
            assert!(
                error["message"].as_str().is_some_and(|said| said.starts_with(words)),
                "{path} {body}: {error}"
            );
        }
        assert_eq!(get(url, UNIT).await["desiredState"], "inactive");
        let json = "Content-Type: application/json; charset=utf-8\r\n";
        for (method, path, headers, body, status) in [
            ("PUT", UNIT, "", "{}", 415),
            ("PUT", UNIT, "Content-Type: text/plain\r\n", "{}", 415),
            ("PUT", UNIT, json, "{", 400),
            ("PUT", UNIT, json, "", 400),
            ("PUT", UNIT, json, "{\"desiredState\":\"inactive\"}", 204),
            ("GET", "/", "", "", 405),
            ("GET", "/fleet/v1", "", "", 405),
            ("GET", "/fleet/v1/units/", "", "", 404),
            ("GET", "/fleet/v2/units", "", "", 404),
            ("GET", "/fleet/v1/units/missing.service", "", "", 404),
            ("DELETE", "/fleet/v1/units/missing.service", "", "", 404),
            ("GET", "/fleet/v1/state/missing.service", "", "", 404),
            ("GET", "/fleet/v1/units?nextPageToken=x", "", "", 400),
            ("PUT", "/fleet/v1/units", json, "{}", 405),
            ("POST", UNIT, json, "{}", 405),
            ("POST", "/fleet/v1/state", json, "{}", 405),
            ("POST", "/fleet/v1/machines", json, "{}", 405),
            ("POST", "/fleet/v1/discovery", json, "{}", 400),
        ] {
            let answer = ask(url, method, path, headers, body).await;
            assert_eq!(answer.status, status, "{method} {path} {headers:?} {body}: {}", answer.text());
            assert!(
                status < 400 || answer.json()["error"]["code"] == status,
                "{method} {path}: {}",
                answer.text()
            );
        }
    });
}

#[test]
fn lists_of_thousands_come_page_by_page_and_hold_each_thing_once() {
    in_a_cluster(async |etcd| {
        let url = &serve(&etcd).await;
        let store = client(&etcd);
        launch(&store, "u@0.service", PLAIN).await;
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
            // Nobody who reads on is told of another moment.
            store
                .delete(&format!("/muster/units/u@{}.service", 999 - pages), &Default::default())
                .await
                .expect("it");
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
fn metadata_is_set_at_run_time_and_units_go_by_it() {
    in_a_cluster(async |etcd| {
        let mut machines = ["m1", "m2"].map(Machine::new);
        machines.iter_mut().for_each(|machine| machine.start_agent(&etcd));
        let url = &serve(&etcd).await;
        let machine = async |place: usize| get(url, "/fleet/v1/machines").await["machines"][place].clone();
        until("both machines", async || machine(1).await["id"] == "m2").await;
        let patch = async |operations: Value| {
            ask(url, "PATCH", "/fleet/v1/machines", "", &operations.to_string()).await
        };
        let set = json!([{ "op": "add", "path": "/m2/metadata/role", "value": { "value": "db" } }]);
        assert_eq!(patch(set).await.status, 204);
        assert_eq!(machine(1).await, json!({ "id": "m2", "metadata": { "role": "db" } }));
        let wants = options(&[("X-Fleet", "MachineMetadata", "role=db")]);
        assert_eq!(put(url, UNIT, json!({ "desiredState": "launched", "options": wants })).await.status, 201);
        until("the unit there", async || machines[1].active("a.service")).await;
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
