//! The API's discovery document <https://developers.google.com/discovery/v1/reference>, from which clients are
//! generated. As with fleet, clients replace `$ENDPOINT` with the address that they use.

use serde_json::{Value, json};

pub fn document() -> Value {
    let page = |of: &str, name: &str| {
        let items = json!({ "type": "array", "items": { "$ref": of } });
        object(&format!("{of}Page"), json!({ name: items, "nextPageToken": text() }))
    };
    let state = json!({ "type": "string", "enum": ["inactive", "loaded", "launched"] });
    let options = json!({ "type": "array", "items": { "$ref": "UnitOption" } });
    let metadata = json!({ "type": "object", "additionalProperties": text() });
    let unit = json!({
        "name": text(), "options": options, "desiredState": state, "currentState": state, "machineID": text(),
    });
    let unit_state = json!({
        "name": text(), "hash": text(), "machineID": text(),
        "systemdLoadState": text(), "systemdActiveState": text(), "systemdSubState": text(),
    });
    let next = json!({ "nextPageToken": parameter("query") });
    let filters = json!({
        "nextPageToken": parameter("query"), "unitName": parameter("query"), "machineID": parameter("query"),
    });
    json!({
        "kind": "discovery#restDescription",
        "discoveryVersion": "v1",
        "id": "fleet:v1",
        "name": "schema",
        "version": "v1",
        "title": "fleet API",
        "description": "Units and machines of a cluster",
        "protocol": "rest",
        "rootUrl": "$ENDPOINT/",
        "servicePath": "fleet/v1/",
        "baseUrl": "$ENDPOINT/fleet/v1/",
        "basePath": "/fleet/v1/",
        "batchPath": "batch",
        "parameters": {},
        "schemas": {
            "Machine": object("Machine", json!({ "id": text(), "primaryIP": text(), "metadata": metadata })),
            "MachinePage": page("Machine", "machines"),
            "UnitOption": object("UnitOption", json!({ "section": text(), "name": text(), "value": text() })),
            "Unit": object("Unit", unit),
            "UnitPage": page("Unit", "units"),
            "UnitState": object("UnitState", unit_state),
            "UnitStatePage": page("UnitState", "states"),
        },
        "resources": {
            "Machines": { "methods": {
                "List": method("Machine.List", "GET", "machines", &next, Some("MachinePage")),
            } },
            "Units": { "methods": {
                "List": method("Unit.List", "GET", "units", &next, Some("UnitPage")),
                "Get": unit_method("Unit.Get", "GET", "units", Some("Unit")),
                "Delete": unit_method("Unit.Delete", "DELETE", "units", None),
                "Set": with_body(unit_method("Unit.Set", "PUT", "units", None)),
            } },
            "UnitState": { "methods": {
                "List": method("UnitState.List", "GET", "state", &filters, Some("UnitStatePage")),
                "Get": unit_method("UnitState.Get", "GET", "state", Some("UnitState")),
            } },
        },
    })
}

fn text() -> Value {
    json!({ "type": "string" })
}

fn object(id: &str, properties: Value) -> Value {
    json!({ "id": id, "type": "object", "properties": properties })
}

fn parameter(location: &str) -> Value {
    json!({ "type": "string", "location": location, "required": location == "path" })
}

fn method(id: &str, verb: &str, path: &str, parameters: &Value, answer: Option<&str>) -> Value {
    let id = format!("fleet.{id}");
    let mut method = json!({ "id": id, "httpMethod": verb, "path": path, "parameters": parameters });
    if let Some(answer) = answer {
        method["response"] = json!({ "$ref": answer });
    }
    method
}

/// Describes a method that takes a unit name as a path parameter.
fn unit_method(id: &str, verb: &str, path: &str, answer: Option<&str>) -> Value {
    let name = json!({ "unitName": parameter("path") });
    let mut method = method(id, verb, &format!("{path}/{{unitName}}"), &name, answer);
    method["parameterOrder"] = json!(["unitName"]);
    method
}

fn with_body(mut method: Value) -> Value {
    method["request"] = json!({ "$ref": "Unit" });
    method
}
