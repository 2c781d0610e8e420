//! Values as people type them: each gives the result of the clean form, or an error that shows that form.

use super::{changed, errors, sound};
use crate::parse;

#[test]
fn case_of_a_choice_does_not_matter() {
    let text = changed("mode = \"ipip\"", "mode = \"IPIP\"").replace("\"tcp\"", "\"Tcp\"");
    assert_eq!(parse("sound.toml", &text).unwrap(), sound());
    let probe = crate::parse_local_probe("probe", "{ kind = 'HTTP' }").unwrap();
    assert_eq!(probe, crate::parse_local_probe("probe", "{ kind = 'http' }").unwrap());
}

#[test]
fn key_that_takes_a_list_also_takes_one_value() {
    let service = "ports = 80\n";
    for (line, after, one) in [
        (service, "clients = ", "'2001:db8:9::/48'"),
        ("[node]\n", "http_names = ", "'lb1.example.com'"),
        ("[node]\n", "check_commands = ", "['/bin/check', '/etc/web']"),
        ("[node]\n", "check_commands = ", "'/bin/check'"),
    ] {
        let read = |value: &str| parse("sound.toml", &changed(line, &format!("{line}{after}{value}\n"))).unwrap();
        assert_eq!(read(one), read(&format!("[{one}]")), "{after}");
        assert_ne!(read(one), sound(), "{after}");
    }
    let found = errors(&changed("[node]\n", "[node]\ncheck_commands = '/bin/check web'\n"));
    assert!(found[0].1.contains("must be a list"), "{found:?}");
}

#[test]
fn error_shows_the_clean_form() {
    let (protocol, ports, time) = ("protocol = \"tcp\"", "ports = 80\n", "min_migration_time = \"10s\"");
    for (line, typed, clean) in [
        (protocol, "protocol = tcp", protocol),
        (protocol, "protocol = tcp # web", protocol),
        (protocol, "protocol = “tcp”", protocol),
        (protocol, "protocol = \"tcp", protocol),
        (protocol, "protocol = \"tcp\";", protocol),
        (protocol, "protocol = \"tcp\",", protocol),
        (protocol, "protocol: tcp", protocol),
        (protocol, "protocol tcp", protocol),
        (protocol, "protocol = \" tcp \"", protocol),
        (protocol, "protocol = [\"tcp\"]", protocol),
        (ports, "ports = \"80,443\"\n", "ports = [80, 443]"),
        (ports, "ports = \"80 8000-8010\"\n", "ports = [80, \"8000-8010\"]"),
        (ports, "ports = [\"80; 443\"]\n", "ports = [80, 443]"),
        (ports, "ports = 80,443\n", "ports = [80, 443]"),
        (ports, "ports = [80 443]\n", "ports = [80, 443]"),
        (ports, "ports = 8000-8010\n", "ports = \"8000-8010\""),
        (ports, "ports = \"ANY\"\n", "ports = \"any\""),
        (ports, "ports = 080\n", "ports = 80"),
        (time, "min_migration_time = 10s", time),
        (time, "min_migration_time = 10", time),
        (time, "min_migration_time = \"10\"", time),
        (time, "min_migration_time = \"10S\"", time),
        (time, "one_active = True", "one_active = true"),
        (time, "one_active = no", "one_active = false"),
        (time, "one_active = \"Yes\"", "one_active = true"),
        (time, "one_active = 0", "one_active = false"),
        (time, "health = { l4_check = false }", "l4_check = \"off\""),
        (time, "probe = { kind = http, port = 80 }", "kind = \"http\""),
        (time, "probe = { kind = 'http', status = '200, 301' }", "status = [200, 301]"),
        ("weight = 5", "weight = \"5\"", "weight = 5"),
        ("weight = 5", "weight = 5.0", "weight = 5"),
        ("address = \"10.2.0.9\"", "address = 10.2.0.9", "address = \"10.2.0.9\""),
        ("address = \"10.2.0.9\"", "address = \"10.2.0.9 \"", "address = \"10.2.0.9\""),
        ("name = \"t1\"", "name = 1", "name = \"1\""),
    ] {
        let found = errors(&changed(line, typed));
        let is_shown = matches!(&found[..], [(_, message)] if message.ends_with(&format!("write {clean}")));
        assert!(is_shown, "{typed}: {found:?}");
    }
}

#[test]
fn error_names_what_copying_and_saving_have_added() {
    for (text, cause) in [
        (changed("weight = 5", "weight\u{a0}= 5"), "invisible character U+00A0"),
        (changed("weight = 5", "\u{200b}weight = 5"), "invisible character U+200B"),
        (changed("weight = 5", "// heavy"), "start a comment with #"),
        (changed("[node]", "```toml\n[node]"), "Markdown"),
        ("[node]\rname = 'n1'\r".to_owned(), "line ends"),
    ] {
        let found = errors(&text);
        assert!(found[0].1.contains(cause), "{cause}: {found:?}");
    }
}

#[test]
fn habits_from_other_balancers_get_advice() {
    for (text, advice) in [
        (changed("min_migration_time = \"10s\"", "probe = { kind = 'icmp', interval = 2000 }"), "\"2000ms\", or write"),
        (changed("weight = 5", "backup = true"), "a pool of their own"),
        ("global_defs {\n}\n".to_owned(), "redirector convert"),
    ] {
        let found = errors(&text);
        assert!(found[0].1.contains(advice), "{advice}: {found:?}");
    }
}

#[test]
fn errors_stop_at_a_screenful() {
    let unknown: String = (0..5000).map(|number| format!("key{number} = 1\n")).collect();
    for text in [unknown, "a b c\n".repeat(5000)] {
        let errors = parse("test", &text).unwrap_err();
        let shown = errors.to_string();
        assert_eq!((errors.list().len(), shown.matches("error: ").count()), (100, 10));
        assert!(shown.ends_with("100 or more errors in test, the first 10 shown"), "{shown}");
    }
}
