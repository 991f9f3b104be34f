//! Calls each route of each port with each role, in a cluster made by `muster init`.

use crate::common::lab::Lab;
use crate::workstation::shell;

/// Each caller's letter and certificate. `n` has a certificate without any role.
const CALLERS: [(char, &str); 6] = [
    ('a', ""),
    ('n', "/root/nobody"),
    ('m', "/etc/muster/tls/machine"),
    ('v', "/root/vera"),
    ('o', "/root/otto"),
    ('r', "/etc/muster/tls/root"),
];

/// A port, a request, and the callers that it is not refused to. Every write is invalid or harmless.
const MATRIX: &[(u16, &str, &str)] = &[
    (2379, "GET /version", "anmvor"),
    (2379, "GET /health", "anmvor"),
    (2379, "GET /livez", "anmvor"),
    (2379, "GET /readyz", "anmvor"),
    (2379, "GET /metrics", "anmvor"),
    (2379, "GET /debug/vars", "anmvor"),
    (2379, "GET /v2/stats/self", "anmvor"),
    (2379, "GET /v2/machines", "anmvor"),
    (2379, "GET /v2/members", "anmvor"),
    (2379, "GET /v2/auth/enable", "anmvor"),
    (2379, "GET /muster/v1/members", "anmvor"),
    (2379, "GET /muster/v1/version", "anmvor"),
    (2379, "GET /muster/v1/authority", "anmvor"),
    (2379, "GET /muster/v1/rights?key=/a", "anmvor"),
    (2379, "GET /muster/v1/rights?user=a&unit=app.service", "mvor"),
    (2379, "GET /muster/v1/journal?key=/shop", "r"),
    (2379, "GET /v2/keys/muster/units/app.service", "mvor"),
    (2379, "DELETE /v2/keys/muster/units/none.service", "or"),
    (2379, "GET /v2/keys/muster/tokens", "r"),
    (2379, "GET /v2/keys/shop", "r"),
    (2379, "GET /muster/v1/secrets/password", "mor"),
    (2379, "DELETE /muster/v1/secrets/none", "or"),
    (2379, "POST /muster/v1/secret-keys", "r"),
    (2379, "GET /muster/v1/backup", "r"),
    (2379, "DELETE /muster/v1/restore/1", "r"),
    (2379, "POST /muster/v1/raise", "r"),
    (2379, "POST /muster/v1/leader", "r"),
    (2379, "POST /muster/v1/members/1/promote", "r"),
    (2379, "DELETE /v2/members/1", "r"),
    (2379, "GET /v2/auth/users", "r"),
    (2379, "GET /v2/auth/roles", "r"),
    (2379, "PUT /v2/auth/enable", "r"),
    (2379, "PUT /config/local/log", "r"),
    (2379, "POST /v3/kv/range", "r"),
    (2379, "POST /v3/auth/user/list", "r"),
    (2380, "GET /version", ""),
    (2390, "GET /metrics", "nmvor"),
    (2390, "GET /fleet/v1/discovery", "nmvor"),
    (2390, "GET /fleet/v1/units", "mvor"),
    (2390, "GET /v1-alpha/units", "mvor"),
    (2390, "GET /fleet/v1/units/app.service", "mvor"),
    (2390, "GET /fleet/v1/state", "mvor"),
    (2390, "GET /fleet/v1/state/app.service", "mvor"),
    (2390, "GET /fleet/v1/machines", "mvor"),
    (2390, "PUT /fleet/v1/units/ROLE.service", "or"),
    (2390, "GET /muster/v1/usage", "mvor"),
    (2390, "GET /muster/v1/journal?unit=app.service", "vor"),
    (2390, "GET /muster/v1/journal?unit=dbus.service", "or"),
    (2390, "GET /muster/v1/status?unit=app.service", "vor"),
    (2390, "GET /muster/v1/tail?unit=app.service", "vor"),
    (2390, "GET /muster/v1/unit-usage?unit=app.service", "vor"),
    (2390, "GET /muster/v1/patch-history", "vor"),
    (2390, "GET /muster/v1/config", "or"),
    (2390, "PUT /muster/v1/run-input/x", "or"),
    (2390, "GET /muster/v1/data/usage", "or"),
    (2390, "GET /muster/v1/data/survey", "or"),
    (2390, "GET /muster/v1/data/archive?unit=app.service&id=1&index=0", ""),
];

/// Valid as a unit for fleet's API, and as a v3 range.
const BODY: &str = r#"{"key":"YQ==","desiredState":"inactive","options":[{"section":"Service","name":"ExecStart","value":"/bin/true"}]}"#;

#[test]
fn each_route_answers_only_the_roles_that_may_use_it() {
    let lab = Lab::up_installed(1);
    let one = lab.machine(1);
    one.write("/root/app.service", "[Service]\nExecStart=/bin/sleep infinity\n");
    one.write("/root/body", BODY);
    shell(
        one,
        "cd; muster init; muster unit start ./app.service; echo a | muster secret set password
         for user in nobody vera otto; do muster user cert $user; done
         muster user grant vera --roles viewer; muster user grant otto --roles operator",
    );
    let mut findings = Vec::new();
    for (port, request, expected) in MATRIX {
        let (method, target) = request.split_once(' ').expect("a request");
        let call = |(letter, certificate): (char, &str)| {
            let identity = format!("--cert {certificate}.crt --key {certificate}.key");
            format!(
                "curl -sk -o /dev/null -w '%{{http_code}} ' -X {method} {} {} 'https://{}:{port}{}' || true\n",
                if certificate.is_empty() { "" } else { &identity },
                if method == "GET" { "" } else { "-H 'Content-Type: application/json' -d @/root/body" },
                one.address(),
                target.replace("ROLE", &letter.to_string())
            )
        };
        let statuses = shell(one, &String::from_iter(CALLERS.map(call)));
        println!("{port} {request}: {statuses}");
        // curl prints 000 if TLS refuses the caller. The v3 gateway answers 400 to one without a user name.
        let is_refused = |status: &str| {
            ["000", "401", "403"].contains(&status) || target.starts_with("/v3") && status == "400"
        };
        let served = CALLERS.iter().zip(statuses.split(' ')).filter(|(_, status)| !is_refused(status));
        if String::from_iter(served.map(|((letter, _), _)| letter)) != *expected {
            findings.push(format!("{port} {request}: {statuses}, expected {expected}"));
        }
    }
    assert!(findings.is_empty(), "{}", findings.join("\n"));
}
