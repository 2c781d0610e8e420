//! Timing, keys and links of heartbeats.

use std::time::Duration;

use super::{SOUND, assert_only_error, changed, differences, errors, sound};
use crate::{HeartbeatTiming, parse};

const NEW: &str = "a1b2c3d4e5f60718293a4b5c6d7e8f90";

/// Returns a configuration with this line in `[liveness]`.
fn heartbeats(line: &str) -> String {
    changed("[cluster]\n", &format!("[liveness]\n{line}\n[cluster]\n"))
}

fn timing_of(text: &str) -> HeartbeatTiming {
    parse("heartbeats.toml", &heartbeats(&format!("heartbeat = '{text}'"))).unwrap().liveness.heartbeat
}

/// Returns a configuration with a second link of the other member.
fn linked(lines: &str) -> String {
    changed("[[member]]\nname = \"n1\"", "[[interface]]\nname = \"eth1\"\n[[member]]\nname = \"n1\"").replacen(
        "address = \"10.0.0.2\"\ninterface = \"eth0\"\n",
        &format!("address = \"10.0.0.2\"\ninterface = \"eth0\"\n[[member.link]]\n{lines}\n"),
        1,
    )
}

#[test]
fn heartbeat_timing_is_a_profile_or_numbers() {
    let ms = Duration::from_millis;
    assert_eq!(sound().liveness.heartbeat, HeartbeatTiming::STANDARD);
    for (text, interval, multiplier, shown) in [
        ("standard", ms(100), 3, "standard"),
        ("fast", ms(10), 3, "fast"),
        ("extreme", ms(3), 3, "extreme"),
        ("25ms x 4", ms(25), 4, "25ms x 4"),
        ("1ms x 2", ms(1), 2, "1ms x 2"),
        (" 10s  x  8 ", ms(10_000), 8, "10s x 8"),
        ("10ms x 3", ms(10), 3, "fast"),
    ] {
        let timing = timing_of(text);
        assert_eq!(timing, HeartbeatTiming { interval, multiplier }, "{text}");
        assert_eq!((timing.to_string().as_str(), timing.timeout()), (shown, interval * multiplier), "{text}");
        assert_eq!(timing_of(shown), timing, "what is shown can be written");
    }
}

#[test]
fn link_has_its_own_address_next_hop_and_vlan() {
    let config = parse("links.toml", &linked("address = '10.9.0.2'\ninterface = 'eth1'\nvlan = 7")).unwrap();
    let [link] = &config.members[1].links[..] else { panic!("{:?}", config.members[1]) };
    assert_eq!((link.interface.as_str(), link.vlan, link.next_hop), ("eth1", 7, link.address));
    assert_eq!(link.address.to_string(), "10.9.0.2");
    assert!(config.members[0].links.is_empty());
    let routed = linked("address = '2001:db8::2'\ninterface = 'eth1'\nnext_hop = '2001:db8::ff'");
    let config = parse("links.toml", &routed).unwrap();
    assert_eq!(config.members[1].links[0].next_hop.to_string(), "2001:db8::ff");
}

#[test]
fn each_error_is_reported_once_at_its_field() {
    for (text, field, words) in [
        (heartbeats("heartbeat = 'slow'"), "liveness.heartbeat", "\"25ms x 4\""),
        (heartbeats("heartbeat = '10ms'"), "liveness.heartbeat", "is not a heartbeat interval"),
        (heartbeats("heartbeat = '10 x 3'"), "liveness.heartbeat", "is not a heartbeat interval"),
        (heartbeats("heartbeat = '10ms x three'"), "liveness.heartbeat", "is not a heartbeat interval"),
        (heartbeats("heartbeat = '10ms x 1'"), "liveness.heartbeat", "2 to 8"),
        (heartbeats("heartbeat = '10ms x 9'"), "liveness.heartbeat", "2 to 8"),
        (heartbeats("heartbeat = '10ms x -3'"), "liveness.heartbeat", "2 to 8"),
        (heartbeats("heartbeat = '999us x 3'"), "liveness.heartbeat", "1ms to 10s"),
        (heartbeats("heartbeat = '11s x 3'"), "liveness.heartbeat", "1ms to 10s"),
        (heartbeats("heartbeat = 10"), "liveness.heartbeat", "expected text, found 10"),
        (linked("interface = 'eth1'"), "member[1].link[0].address", "is missing"),
        (linked("address = '10.9.0.2'"), "member[1].link[0].interface", "is missing"),
        (linked("address = '10.9.0'\ninterface = 'eth1'"), "member[1].link[0].address", "not an IP address"),
        (linked("address = '10.9.0.2'\ninterface = 'eth7'"), "member[1].link[0].interface", "write one of eth0, eth1"),
        (linked("address = '10.9.0.2'\ninterface = 'eth0'"), "member[1].link[0].interface", "eth0 is already used"),
        (linked("address = '10.9.0.2'\ninterface = 'eth1'\nvlan = 4095"), "member[1].link[0].vlan", "0 to 4094"),
        (
            linked("address = '10.9.0.2'\ninterface = 'eth1'\nforward = 'udp'"),
            "member[1].link[0].forward",
            "remove it; valid fields: address",
        ),
        (
            linked(
                "address = '10.9.0.2'\ninterface = 'eth1'\n[[member.link]]\naddress = '10.8.0.2'\ninterface = 'eth1'",
            ),
            "member[1].link[1].interface",
            "eth1 is already used",
        ),
    ] {
        assert_only_error(&text, field, words);
    }
}

#[test]
fn differences_name_object_and_field() {
    let new = linked("address = '10.9.0.2'\ninterface = 'eth1'").replace(
        "[cluster]\n",
        &format!("[liveness]\nheartbeat = \"fast\"\n[cluster]\npath_heartbeat_key = \"{NEW}\"\n"),
    );
    let found = differences(SOUND, &new);
    assert_eq!(found.len(), 4, "{found:#?}");
    assert!(found.iter().any(|change| change == "~ liveness: heartbeat standard -> fast"), "{found:#?}");
    assert!(
        found.iter().any(|change| change.contains("path_heartbeat_key") && change.contains("fingerprint ")),
        "{found:#?}"
    );
    assert!(found.iter().any(|change| change.starts_with("~ member") && change.contains("link")), "{found:#?}");
    assert!(found.iter().any(|change| change == "+ interface eth1"), "{found:#?}");
    assert!(!found.concat().contains("a1b2"), "{found:#?}");
}

#[test]
fn next_hop_of_a_member_is_no_other_member() {
    let via = |next_hop: &str| {
        changed("\"10.0.0.2\"\ninterface", &format!("\"10.0.0.2\"\nnext_hop = \"{next_hop}\"\ninterface"))
    };
    assert!(parse("router.toml", &via("10.0.0.254")).is_ok());
    let (field, message) = errors(&via("10.0.0.1")).remove(0);
    assert!(field == "member[1].next_hop" && message.contains("the address of node n1"), "{field}: {message}");
}
