//! The API's discovery document <https://developers.google.com/discovery/v1/reference>, from which clients are
//! generated. As with fleet, clients replace `$ENDPOINT` with the address that they use.

use serde_json::{Value, json};

pub(crate) fn discovery_document() -> Value {
    let page = |item_type: &str, name: &str| {
        let items = json!({ "type": "array", "items": { "$ref": item_type } });
        object_schema(&format!("{item_type}Page"), json!({ name: items, "nextPageToken": string_schema() }))
    };
    let state = json!({ "type": "string", "enum": ["inactive", "loaded", "launched"] });
    let options = json!({ "type": "array", "items": { "$ref": "UnitOption" } });
    let metadata = json!({ "type": "object", "additionalProperties": string_schema() });
    let unit = json!({
        "name": string_schema(), "options": options, "desiredState": state, "currentState": state, "machineID": string_schema(),
    });
    let unit_state = json!({
        "name": string_schema(), "hash": string_schema(), "machineID": string_schema(),
        "systemdLoadState": string_schema(), "systemdActiveState": string_schema(), "systemdSubState": string_schema(),
    });
    let next = json!({ "nextPageToken": parameter_schema("query") });
    let filters = json!({
        "nextPageToken": parameter_schema("query"), "unitName": parameter_schema("query"), "machineID": parameter_schema("query"),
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
            "Machine": object_schema("Machine", json!({ "id": string_schema(), "primaryIP": string_schema(), "metadata": metadata })),
            "MachinePage": page("Machine", "machines"),
            "UnitOption": object_schema("UnitOption", json!({ "section": string_schema(), "name": string_schema(), "value": string_schema() })),
            "Unit": object_schema("Unit", unit),
            "UnitPage": page("Unit", "units"),
            "UnitState": object_schema("UnitState", unit_state),
            "UnitStatePage": page("UnitState", "states"),
        },
        "resources": {
            "Machines": { "methods": {
                "List": method_schema("Machine.List", "GET", "machines", &next, Some("MachinePage")),
            } },
            "Units": { "methods": {
                "List": method_schema("Unit.List", "GET", "units", &next, Some("UnitPage")),
                "Get": unit_method_schema("Unit.Get", "GET", "units", Some("Unit")),
                "Delete": unit_method_schema("Unit.Delete", "DELETE", "units", None),
                "Set": with_request_body(unit_method_schema("Unit.Set", "PUT", "units", None)),
            } },
            "UnitState": { "methods": {
                "List": method_schema("UnitState.List", "GET", "state", &filters, Some("UnitStatePage")),
                "Get": unit_method_schema("UnitState.Get", "GET", "state", Some("UnitState")),
            } },
        },
    })
}

fn string_schema() -> Value {
    json!({ "type": "string" })
}

fn object_schema(id: &str, properties: Value) -> Value {
    json!({ "id": id, "type": "object", "properties": properties })
}

fn parameter_schema(location: &str) -> Value {
    json!({ "type": "string", "location": location, "required": location == "path" })
}

fn method_schema(id: &str, verb: &str, path: &str, parameters: &Value, response_type: Option<&str>) -> Value {
    let id = format!("fleet.{id}");
    let mut method = json!({ "id": id, "httpMethod": verb, "path": path, "parameters": parameters });
    if let Some(response_type) = response_type {
        method["response"] = json!({ "$ref": response_type });
    }
    method
}

/// Describes a method that takes a unit name as a path parameter.
fn unit_method_schema(id: &str, verb: &str, path: &str, response_type: Option<&str>) -> Value {
    let name = json!({ "unitName": parameter_schema("path") });
    let mut method = method_schema(id, verb, &format!("{path}/{{unitName}}"), &name, response_type);
    method["parameterOrder"] = json!(["unitName"]);
    method
}

fn with_request_body(mut method: Value) -> Value {
    method["request"] = json!({ "$ref": "Unit" });
    method
}
