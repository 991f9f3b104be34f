mod records;

use super::*;

#[test]
fn keys_round_trip() {
    let (id, name): (MachineId, UnitName) = ("m1".parse().unwrap(), "a@1.service".parse().unwrap());
    assert_eq!(parse_machine_key(&machine_info_key(&id)), Some((id.clone(), MachineKey::Info)));
    assert_eq!(
        parse_machine_key(&unit_state_key(&id, &name)),
        Some((id.clone(), MachineKey::Unit(name.clone())))
    );
    assert_eq!(parse_unit_key(&unit_record_key(&name)), Some(name.clone()));
    assert_eq!(parse_unit_key(&placement_key(&name)), Some(name.clone()));
    assert_eq!(parse_assignment_key(&unit_assignment_key(&id, &name)), Some((id.clone(), name)));
    assert_eq!(parse_assignment_key(&assignments_dir(&id)), None);
    assert_eq!(parse_lease_guard_key(&lease_guard_key(&id)), Some(id.clone()));
    assert_eq!(parse_machine_settings_key(&machine_settings_key(&id)), Some(id.clone()));
    assert_eq!(parse_refused_machine_key(&refused_machine_key(&id, "boot")), Some(id));
    assert_eq!(parse_machine_key("/muster/machines/m1/beats/a.service"), None);
    assert_eq!(parse_unit_key("/muster/units/not-a-unit"), None);
}

#[test]
fn refused_machine_key_contains_the_claimed_id() {
    let id: MachineId = "8cd4acaff41c4de68c0a81e5d0070daa".parse().unwrap();
    let key = refused_machine_key(&id, "8e1e9d5c-bf1a-4f7e-8a6e-0c4c8a6f2a11");
    assert_eq!(parse_refused_machine_key(&key), Some(id.clone()));
    assert_eq!(parse_machine_key(&key), None, "it is not taken for a machine's own");
    let short = key.rsplit_once('/').unwrap().0;
    for other in [short, REFUSED_MACHINES_DIR, "/muster", "/", "", &format!("{REFUSED_MACHINES_DIR}//x")] {
        assert_eq!(parse_refused_machine_key(other), None, "{other}");
    }
}
