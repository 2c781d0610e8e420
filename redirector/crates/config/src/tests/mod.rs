mod backends;
mod cases;
mod conflicts;
mod liveness;
mod members;
mod reference;
mod snat;
mod typing;

use std::fs;

use proptest::prelude::*;

use super::*;

const EXAMPLE: &str = include_str!("../../../../example.toml");

/// A valid configuration with one of each object that the cases below break.
const SOUND: &str = r#"
[node]
name = "n1"
[cluster]
key = "000102030405060708090a0b0c0d0e0f"
ca = "ca.crt"
certificate = "node.crt"
private_key = "node.key"
[[interface]]
name = "eth0"
[[member]]
name = "n1"
address = "10.0.0.1"
interface = "eth0"
[[member]]
name = "n2"
address = "10.0.0.2"
interface = "eth0"
[[vip]]
address = "10.1.0.1"
[[vip]]
address = "2001:db8::1"
[[service]]
name = "web"
vip = "10.1.0.1"
protocol = "tcp"
ports = [80, "8000-8010"]
pool = "plain"
[[service]]
name = "web6"
vip = "2001:db8::1"
protocol = "tcp"
ports = 80
pool = "tunnel"
[[service]]
name = "ping"
vip = "10.1.0.1"
protocol = "icmp"
pool = "plain"
[[pool]]
name = "plain"
mode = "l2"
[[pool.backend]]
name = "b1"
address = "10.2.0.1"
[[pool.backend.path]]
interface = "eth0"
[[pool]]
name = "tunnel"
mode = "ipip"
min_migration_time = "10s"
[[pool.backend]]
name = "t1"
address = "10.2.0.9"
weight = 5
[[pool.backend.path]]
interface = "eth0"
source = "10.3.0.0/24"
"#;

fn sound() -> Config {
    parse("sound.toml", SOUND).unwrap_or_else(|errors| panic!("{errors}"))
}

fn changed(from: &str, to: &str) -> String {
    assert!(SOUND.contains(from), "{from:?} is not in the text");
    SOUND.replacen(from, to, 1)
}

fn errors(text: &str) -> Vec<(String, String)> {
    let errors = parse("broken.toml", text).expect_err(text);
    errors.list().iter().map(|m| (m.field.clone(), format!("{}; {}", m.message, m.fix))).collect()
}

#[track_caller]
fn assert_only_error(text: &str, field: &str, words: &str) {
    let found = errors(text);
    let is_expected = matches!(&found[..], [(at, message)] if at == field && message.contains(words));
    assert!(is_expected, "expected {field}: {words}\nfound {found:#?}\n{text}");
}

#[test]
fn example_is_valid() {
    let config = parse("example.toml", EXAMPLE).unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!(config.services[0].ports.len(), 3);
    assert_eq!(config.pools[0].backends[0].paths[1].vlan, 12);
    assert_eq!(config.decap, Some(parse_decap("example.toml", EXAMPLE).unwrap()));
}

/// The comments of the example call these values defaults.
#[test]
fn example_shows_defaults() {
    let config = parse("example.toml", EXAMPLE).unwrap();
    assert_eq!(config.map_sizes, MapSizesConfig::default());
    assert_eq!(config.limits, LimitsConfig::default());
    assert_eq!(config.flow_timeouts, FlowTimeoutsConfig::default());
    assert_eq!(config.replication, ReplicationConfig::default());
    assert_eq!(config.cluster.agent_port, sound().cluster.agent_port);
    assert_eq!(config.liveness.down_after, sound().liveness.down_after);
}

#[test]
fn merge_changes_only_shared_settings() {
    let own = sound();
    let other = changed("n1\"\n[cluster]\nkey =", "n2\"\n[cluster]\nagent_port = 0\nkey_file = \"elsewhere\"\nno =")
        .replacen("[[interface]]\nname = \"eth0\"", "[[interface]]\nname = \"eth7\"", 1)
        .replacen("name = \"b1\"", "name = \"b9\"", 1);
    assert!(parse("other.toml", &other).is_err());
    let merged = merge("other.toml", &other, &own).unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!((&merged.node, &merged.cluster, &merged.interfaces), (&own.node, &own.cluster, &own.interfaces));
    assert_eq!(merged.pools[0].backends[0].name, "b9");
    let unknown = other.replacen("interface = \"eth0\"\nsource", "interface = \"eth7\"\nsource", 1);
    let errors = merge("other.toml", &unknown, &own).expect_err("this node has no such interface");
    assert_eq!(errors.list().len(), 1, "{errors}");
    assert!(merge("other.toml", &format!("{other}\n[[servise]]"), &own).is_err());
}

#[test]
fn small_example_uses_defaults() {
    let text = include_str!("../../../../example-small.toml");
    let config = parse("example-small.toml", text).unwrap_or_else(|errors| panic!("{errors}"));
    let backend = &config.pools[0].backends[1];
    assert_eq!((config.pools[0].mode, backend.weight), (Mode::L2, 1));
    let [path] = &backend.paths[..] else { panic!("one path, found {:?}", backend.paths) };
    assert_eq!((path.interface_on(&config), path.next_hop(), path.remote), ("eth0", backend.address, backend.address));
}

#[test]
fn path_without_interface_uses_first_interface() {
    let text = changed("[[pool.backend.path]]\ninterface = \"eth0\"", "[[pool.backend.path]]");
    let config = parse("path.toml", &text).unwrap();
    assert_eq!(config.pools[0].backends[0].paths[0].interface_on(&config), "eth0");
}

#[test]
fn missing_fields_get_defaults() {
    let config = sound();
    assert_eq!(config.node.pin_dir.to_str(), Some("/sys/fs/bpf/redirector"));
    assert_eq!(config.interfaces[0].mode, XdpMode::Auto);
    assert_eq!(config.members[1].next_hop, config.members[1].address);
    assert_eq!(config.services[2].ports, [PortRange::ANY]);
    assert_eq!(config.pools[0].min_migration_time, None);
    let backend = &config.pools[1].backends[0];
    assert_eq!((backend.paths[0].remote, backend.paths[0].next_hop()), (backend.address, backend.address));
}

#[test]
fn map_sizes_are_rounded_up_to_powers_of_two() {
    let config =
        parse("sizes.toml", &changed("[[vip]]", "[map_sizes]\nflows4 = 5000\nbackends = 20000\n[[vip]]")).unwrap();
    assert_eq!((config.map_sizes.flows4, config.map_sizes.backends), (8192, 32_768));
}

#[test]
fn ipv6_service_accepts_ipv4_backends() {
    let l2 = changed("pool = \"tunnel\"", "pool = \"plain\"");
    assert!(parse("l2.toml", &l2).is_ok());
}

#[test]
fn four_paths_and_equal_paths_are_errors() {
    let path = |vlan: u8| format!("[[pool.backend.path]]\ninterface = \"eth0\"\nvlan = {vlan}\n");
    let four: String = SOUND.to_owned() + &(1..=3).map(path).collect::<String>();
    assert_eq!(errors(&four)[0].0, "pool[1].backend[0].path[3]");
    let twice = SOUND.to_owned() + &path(1) + &path(1);
    assert_eq!(errors(&twice)[0].0, "pool[1].backend[0].path[2]");
}

#[test]
fn all_errors_are_reported_in_order_of_the_text() {
    let text = changed("\"n2\"", "\"n2\"\nvlan = -1")
        .replace("weight = 5", "wieght = 5")
        .replace("\"plain\"\nmode", "\"plan\"\nmode");
    let fields: Vec<String> = errors(&text).into_iter().map(|(field, _)| field).collect();
    assert_eq!(fields, ["member[1].vlan", "service[0].pool", "service[2].pool", "pool[1].backend[0].wieght"]);
}

#[test]
fn syntax_errors_are_all_reported_without_their_consequences() {
    let text = changed("name = \"n2\"", "name = = 2")
        .replace("weight = 5", "weight 5")
        .replace("min_migration_time = \"10s\"", "min_migration_tme = \"10s\"");
    let errors = parse("broken.toml", &text).unwrap_err();
    let lines: Vec<(usize, &str)> = errors.list().iter().map(|m| (m.line, m.field.as_str())).collect();
    let line = |what: &str| text.lines().position(|line| line == what).unwrap() + 1;
    assert!(lines.iter().any(|&(at, field)| at == line("name = = 2") && field.is_empty()), "{lines:?}");
    assert!(lines.iter().any(|&(at, field)| at == line("weight 5") && field.is_empty()), "{lines:?}");
    assert!(lines.contains(&(line("min_migration_tme = \"10s\""), "pool[1].min_migration_tme")), "{lines:?}");
    assert!(lines.len() <= 4, "{errors}");
}

#[test]
fn duplicate_keys_are_reported() {
    let errors = parse("twice.toml", &changed("weight = 5", "weight = 5\nweight = 6")).unwrap_err();
    assert!(errors.list()[0].fix.contains("keep one of the two"), "{errors}");
}

#[test]
fn error_is_printed_with_file_line_column_field_and_fix() {
    let errors = parse("node.toml", &changed("weight = 5", "weight = 0")).unwrap_err();
    let error = &errors.list()[0];
    assert_eq!((error.line, error.column), (55, 10));
    let expected = r#"error: the weight must not be 0
  --> node.toml:55:10
   |
55 | weight = 0
   |          ^ pool[1].backend[0].weight
   |
   = help: write 1 to 65535, or use state = "draining"

1 error in node.toml"#;
    assert_eq!(errors.to_string(), expected);
    assert!(errors.render(true).contains("\x1b["));
}

#[test]
fn key_file_is_read_and_key_is_never_printed() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("secret"), "000102030405060708090a0b0c0d0e0f\n").unwrap();
    let file = folder.path().join("node.toml");
    fs::write(&file, changed("key = \"000102030405060708090a0b0c0d0e0f\"", "key_file = \"secret\"")).unwrap();
    let config = load(&file).unwrap();
    fs::write(&file, b"[node]\nid = \xff").unwrap();
    let binary = load(&file).unwrap_err();
    folder.close().unwrap();
    assert_eq!(config.cluster.key, sound().cluster.key);
    let shown = format!("{config:?} {}", serde_json::to_string(&config).unwrap());
    assert!(shown.contains("fingerprint ") && !shown.contains("0001020304") && !shown.contains("[0, 1, 2"));
    assert!(binary.to_string().contains("line 2 is not UTF-8"), "{binary}");
    assert!(load(&file).unwrap_err().to_string().contains("cannot read the file"));
}

#[test]
fn identity_files_are_relative_to_the_configuration_and_may_be_missing() {
    let lone = parse("node.toml", "[[interface]]\nname = \"eth0\"\n").unwrap();
    assert_eq!((lone.cluster.identity, lone.cluster.agent_port), (None, 4201));
    let text = changed(
        "certificate = \"node.crt\"\nprivate_key = \"node.key\"",
        "certificate = \"pki/node-1.crt\"\n\
                        private_key = \"/keys/node-1.key\"\nagent_port = 5000",
    );
    let config = parse("/etc/redirector/node.toml", &text).unwrap();
    let expected = IdentityFiles {
        ca: "/etc/redirector/ca.crt".into(),
        certificate: "/etc/redirector/pki/node-1.crt".into(),
        private_key: "/keys/node-1.key".into(),
    };
    assert_eq!((config.cluster.identity.as_ref(), config.cluster.agent_port), (Some(&expected), 5000));
    let json = serde_json::to_value(&config.cluster).unwrap();
    assert_eq!(json["certificate"], "/etc/redirector/pki/node-1.crt");
}

#[test]
fn backend_needs_only_decap() {
    let text = "[decap]\ninterface = \"eth0\"\nsources = [\"10.0.0.0/24\"]\nvips = [\"10.1.0.1\"]\n";
    let decap = parse_decap("decap.toml", text).unwrap();
    assert!(decap.sources[0].contains("10.0.0.77".parse().unwrap()));
    assert!(!decap.sources[0].contains("10.0.1.77".parse().unwrap()));
    let fields =
        |text| parse_decap("decap.toml", text).unwrap_err().list().iter().map(|m| m.field.clone()).collect::<Vec<_>>();
    assert_eq!(fields(""), ["decap"]);
    assert_eq!(
        fields("[decap]\ninterface = \"eth0\"\nsources = []\nvips = [1]\nport = 5\n"),
        ["decap.sources", "decap.vips[0]", "decap.port"]
    );
}

fn differences(old: &str, new: &str) -> Vec<String> {
    diff(&parse("old", old).unwrap(), &parse("new", new).unwrap()).iter().map(Change::to_string).collect()
}

#[test]
fn differences_show_the_default_scheduler() {
    let found = differences(SOUND, &changed("name = \"web6\"", "name = \"web6\"\nscheduler = \"round-robin\""));
    assert!(found.contains(&"~ service web6: scheduler hash -> round-robin".to_owned()), "{found:?}");
}

#[test]
fn differences_name_object_and_field() {
    assert_eq!(differences(SOUND, SOUND), [""; 0]);
    let new = changed("weight = 5", "weight = 6")
        .replace("name = \"web6\"", "name = \"web-six\"")
        .replace("min_migration_time = \"10s\"", "min_migration_time = \"20s\"")
        .replace("[80, \"8000-8010\"]", "81")
        .replace("[[vip]]\naddress = \"2001", "[[vip]]\nicmp_echo = \"drop\"\naddress = \"2001")
        .replace("0e0f", "0e10")
        .replace("[[interface]]", "[limits]\nmin_shed_level = 1\n[[interface]]")
        + "[[pool.backend.path]]\ninterface = \"eth0\"\nvlan = 5\n[[pool.backend]]\nname = \"t2\"\naddress = \
           \"10.2.0.10\"\npath = [{ interface = \"eth0\" }]\n";
    let found = differences(SOUND, &new);
    assert!(found[0].starts_with("~ cluster: key fingerprint "), "{found:#?}");
    assert!(found[4].starts_with("~ backend tunnel/t1: path[1] none -> interface=eth0 "), "{found:#?}");
    let rest: Vec<&str> =
        found.iter().map(String::as_str).enumerate().filter(|(i, _)| ![0, 4].contains(i)).map(|(_, c)| c).collect();
    assert_eq!(
        rest,
        [
            "~ limits: min_shed_level 0 -> 1",
            "~ vip 2001:db8::1: icmp_echo answer -> drop",
            "~ pool tunnel: min_migration_time 10s -> 20s",
            "~ backend tunnel/t1: weight 5 -> 6",
            "+ backend tunnel/t2",
            "~ service web: ports 80,8000-8010 -> 81",
            "+ service web-six",
            "- service web6",
        ]
    );
}

proptest! {
    /// Damaged text never panics, and each error has a place, a message and a fix that can be printed.
    #[test]
    fn damaged_text_is_read_or_reported(at in 0..EXAMPLE.len(), length in 0usize..40, by in "[\\[\\]{}=\"'#\\n.,0-9a-z\u{e9}\u{1f600}-]{0,12}") {
        let boundary = |mut at: usize| { while !EXAMPLE.is_char_boundary(at) { at -= 1 } at };
        let end = boundary((at + length).min(EXAMPLE.len()));
        let text = format!("{}{by}{}", &EXAMPLE[..boundary(at).min(end)], &EXAMPLE[end..]);
        if let Err(errors) = parse("damaged.toml", &text) {
            prop_assert!(!errors.list().is_empty() && !errors.to_string().is_empty());
            prop_assert!(errors.list().iter().all(|m| !m.message.is_empty() && !m.fix.is_empty() && m.line > 0));
        }
    }

    #[test]
    fn random_text_is_read_or_reported(text in ".{0,200}") {
        if let Err(errors) = parse("noise.toml", &text) {
            prop_assert!(!errors.to_string().is_empty());
        }
    }
}

#[test]
fn single_node_needs_only_an_interface() {
    let interface = "[[interface]]\nname = \"eth0\"\n";
    for text in [interface.to_owned(), format!("[node]\nname = \"n\"\n{interface}")] {
        let config = parse("test", &text).unwrap();
        assert_eq!((config.node.id.0, config.node.data_dir.to_str()), (1, Some("/var/lib/redirector")), "{text}");
    }
    let lonely = format!("{interface}[[member]]\nname = \"n7\"\naddress = \"10.0.0.1\"\ninterface = \"eth0\"\n");
    assert!(parse("test", &lonely).unwrap_err().to_string().contains("`name` in [node]"), "which of the members it is");
}

#[test]
fn each_error_is_reported_once_at_its_field() {
    for &(from, to, field, words) in cases::CASES.iter().chain(conflicts::CASES) {
        assert_only_error(&changed(from, to), field, words);
    }
    for (table, cases) in [("probe", cases::PROBE_CASES), ("health", cases::HEALTH_CASES)] {
        for (content, field, words) in cases {
            let text = changed("\"10s\"", &format!("\"10s\"\n[pool.{table}]\n{content}"));
            assert_only_error(&text, &format!("pool[1].{table}.{field}"), words);
        }
    }
}

#[test]
fn hook_has_defaults_and_stays_in_the_node_file() {
    let text = format!("{SOUND}\n[[hook]]\nname = \"a\"\nurl = \"https://example.org/secret\"\n");
    let hook = parse("hook.toml", &text).unwrap().hooks.remove(0);
    assert_eq!((hook.on.len(), hook.timeout.as_secs(), hook.retries), (11, 10, 3));
    assert!(!text::shared(&text).unwrap().contains("secret"));
    assert!(merge("hook.toml", &text, &sound()).unwrap().hooks.is_empty());
}

#[test]
fn wrong_hooks_are_reported() {
    for (fields, expected) in [
        ("", "or command ="),
        ("url = \"ftp://a\"", "http:// or https://"),
        ("url = \"http://me:secret@a\"", "has a user"),
        ("command = [\"notify\"]", "absolute path"),
        ("command = [\"/a\"]\nurl = \"http://a\"", "a command or a URL"),
        ("command = [\"/a\"]\non = [\"vip-lost\"]", "vip-released"),
        ("command = [\"/a\"]\n[[hook]]\nname = \"a\"\ncommand = [\"/b\"]", "a name of its own"),
    ] {
        let errors = parse("hook.toml", &format!("{SOUND}\n[[hook]]\nname = \"a\"\n{fields}\n")).unwrap_err();
        assert!(errors.list().len() == 1 && errors.to_string().contains(expected), "{fields}: {errors}");
    }
}

#[test]
fn mutated_values_cause_no_panic() {
    let values = [
        "0",
        "-1",
        "65535",
        "9223372036854775807",
        "nan",
        "[]",
        "[[]]",
        "{}",
        "\"é",
        "''",
        "'0s'",
        "'100years'",
        "'::/0'",
        "'18446744073709551615s 1000000000ns'",
        "'18446744073709551615s 1000000000ns x 3'",
    ];
    let lines: Vec<&str> = EXAMPLE.lines().filter(|line| !line.starts_with('#')).collect();
    let mut random = fastrand::Rng::with_seed(1);
    for (index, line) in lines.iter().enumerate() {
        let Some((key, _)) = line.split_once(" = ") else { continue };
        let mutated = format!("{key} = {}", values[random.usize(..values.len())]);
        fuzz([&lines[..index], &[mutated.as_str()], &lines[index + 1..]].concat().join("\n").as_bytes());
    }
}
