use std::path::Path;

use super::*;

mod defaults;
mod haproxy;
mod large;
mod scripts;

const KEY: &str = "000102030405060708090a0b0c0d0e0f";

const FLOATING: &str = r#"! Two web servers
global_defs {
    notification_email { admin@example.org }
    smtp_server 192.0.2.25
}
$NET=192.0.2
vrrp_script web {
    script "/usr/local/bin/check web"  # a comment
    interval 2
    fall 3
    user www-data
}
vrrp_sync_group both {
    group {
        four
        six
    }
    notify_master /usr/local/bin/up
    notify_backup "/usr/local/bin/down 'a b'"
    notify_fault /usr/local/bin/fault
    smtp_alert
}
vrrp_instance four
{
    interface eth1
    virtual_router_id 51
    @a priority 100
    @b priority 150
    nopreempt
    authentication {
        auth_pass hunter2
    }
    unicast_peer {
        @^a ${NET}.1
        @^b ${NET}.2
    }
    virtual_ipaddress { ${NET}.10 }
    track_script { web }
    virtual_routes {
        198.51.100.0/24 via 192.0.2.254
    }
}
vrrp_instance six {
    interface eth2
    virtual_ipaddress {
        2001:db8::10
    }
}
"#;

const BALANCED: &str = r#"vrrp_instance front {
    interface eth0
    virtual_ipaddress {
        192.0.2.10
        198.51.100.1/25 dev eth1
    }
}
virtual_server 192.0.2.10 80{
    protocol TCP
    lb_algo wrr
    lb_kind NAT
    delay_loop 6
    persistence_timeout 50
    sorry_server 198.51.100.9 80
    real_server 198.51.100.11 8080 {
        weight 3
        HTTP_GET {
            url {
                path /health
                status_code 200 300-399
            }
            retry 2
        }
    }
    real_server 198.51.100.12 8080 {
        weight 0
        HTTP_GET {
            url {
                path /health
                status_code 200 300-399
            }
            retry 2
        }
    }
}
virtual_server_group names {
    203.0.113.1-2 53
}
virtual_server group names {
    protocol UDP
    lvs_sched mh
    lvs_method TUN
    real_server 198.51.100.13 {
        MISC_CHECK {
            misc_path "/usr/local/bin/check 198.51.100.13"
        }
        notify_down /usr/local/bin/page
    }
}
"#;

/// Converts the files of some nodes. Every `include` finds the first file again.
fn converted(texts: &[&str]) -> Converted {
    let source = |(text, id): (&&str, u8)| Source { path: format!("n{id}").into(), text: (*text).to_owned() };
    let sources: Vec<Source> = texts.iter().zip(1..).map(source).collect();
    convert(&sources, &|_: &Path| Ok(sources[..1].to_vec()), &|_| None, &[], KEY)
}

/// As [`converted`], and the result must be a valid configuration.
fn valid(texts: &[&str]) -> Converted {
    let converted = converted(texts);
    if let Err(errors) = converted.check() {
        panic!("{errors}\n{}", texts.concat());
    }
    converted
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing in:\n{text}");
    }
}

fn losses(converted: &Converted) -> &str {
    converted.report.split_once("NOT carried over:\n").map_or("", |(_, losses)| losses)
}

/// Returns whether the report names a line of the first file.
fn is_named(text: &str, line: usize) -> bool {
    let parsed =
        keepalived::syntax::parse(&[Source { path: "n1".into(), text: text.into() }], &|_: &Path| Ok(Vec::new()));
    keepalived::read_site(&parsed, &[], |_, _| {});
    keepalived::notes(&parsed).iter().any(|note| (note.location.line..=note.last_line).contains(&line))
}

#[test]
fn vrrp_becomes_floating_vips() {
    let site = valid(&[FLOATING]);
    assert_has(
        &site.cluster,
        &[
            "name = \"lb1\"\naddress = \"192.0.2.1\"\ninterface = \"eth1\"",
            "name = \"lb2\"\naddress = \"192.0.2.2\"",
            "address = \"192.0.2.10\"\nadvertise = \"floating\"\nnodes = [\"lb2\", \"lb1\"]\npreempt = false",
            "command = [\"/usr/local/bin/check\", \"web\"]\ninterval = \"2s\"\ntimeout = \"2s\"\nrise = 1\nfall = 3",
            "interface = \"eth2\"\nadvertise = \"floating\"\nfollows = \"192.0.2.10\"",
            "# Not needed:\n#   n1:26: `virtual_router_id 51`",
            "# NOT carried over:\n#   n1:39-41: `virtual_routes`",
        ],
    );
    assert_has(
        &site.nodes[1],
        &[
            "name = \"lb2\"\ncheck_commands = [[\"/usr/local/bin/check\", \"web\"]]\ncheck_user = \"www-data\"",
            "on = [\"vip-active\", \"vip-standby\", \"vip-fault\"]",
            "vip-active@192.0.2.10) /usr/local/bin/up;;",
            "vip-standby@192.0.2.10) /usr/local/bin/down 'a b';; vip-fault@192.0.2.10) /usr/local/bin/fault;;",
            "smtp://192.0.2.25:25 --mail-from root@$(uname -n) --mail-rcpt admin@example.org",
        ],
    );
    assert_eq!((site.nodes.len(), site.losses), (2, 1));
}

#[test]
fn floating_vips_keep_their_subnets() {
    let site = valid(&["vrrp_instance a {\nvirtual_ipaddress {\n192.0.2.10/24\n2001:db8::10/64\n}\n}\n"]);
    assert_has(&site.cluster, &["\"192.0.2.10\"\nprefix_length = 24", "\"2001:db8::10\"\nprefix_length = 64"]);
}

#[test]
fn virtual_servers_become_services() {
    let site = valid(&[BALANCED]);
    assert_has(
        &site.cluster,
        &[
            "address = \"192.0.2.10\"\nadvertise = \"arp\"\n",
            "address = \"198.51.100.1\"\ninterface = \"eth1\"\nadvertise = \"arp\"  # the gateway",
            "address = \"203.0.113.2\"\nadvertise = \"none\"",
            "ports = 80\nhash = \"client\"\npool = \"192.0.2.10-tcp-80\"",
            "vip = \"203.0.113.2\"\nprotocol = \"udp\"\nports = 53\nhash = \"client\"\npool = \"203.0.113.1-udp-53\"",
            "mode = \"nat\"\nbackup = \"192.0.2.10-tcp-80-sorry\"",
            "port = 8080\npath = \"/health\"\nstatus = [\"200\", \"300-399\"]\ninterval = \"6s\"\ntimeout = \"5s\"",
            "address = \"198.51.100.11\"\nport = 8080\nweight = 3",
            "port = 8080\nstate = \"draining\"",
            "mode = \"ipip\"",
            "=/usr/local/bin/check $REDIRECTOR_ADDRESS\", ",
            "]\ninterval = \"60s\"",
        ],
    );
    assert_has(&site.nodes[0], &["backend-down@203.0.113.1-udp-53/198.51.100.13) /usr/local/bin/page;;"]);
    assert_has(&site.tasks.concat(), &["FILL-IN", "no vrrp_instance", "decap", "as root"]);
    assert_has(&site.nodes[0], &["check_commands = [[\"/usr/bin/env\", "]);
    assert_eq!(losses(&site), "");
}

#[test]
fn each_kind_of_check_becomes_a_probe() {
    for (check, probe) in [
        ("TCP_CHECK { connect_port 81 }", "kind = \"tcp\"\nport = 81"),
        (
            "SSL_GET { url { path /\nregex ready } }",
            "kind = \"https\"\nport = 80\npath = \"/\"\nstatus = \"200-299\"\nbody = \"ready\"",
        ),
        ("SMTP_CHECK", "steps = [{ expect = \"220\" }"),
        ("DNS_CHECK { name example.org }", "name = \"example.org\"\nquery_type = \"SOA\""),
        ("UDP_CHECK {\npayload 01 02\nrequire_reply 03\n}", "send = \"0102\"\nreceive = \"03\""),
        ("PING_CHECK\ndelay_loop 0.5", "kind = \"icmp\"\ninterval = \"500ms\"\ntimeout = \"500ms\""),
    ] {
        let site =
            valid(&[&format!("virtual_server 2001:db8::1 80 {{\nlb_kind DR\nreal_server 2001:db8::2 {{\n{check}")]);
        assert_has(&site.cluster, &[probe, "mode = \"l2\""]);
        assert_eq!((losses(&site), site.nodes.len()), ("", 1));
    }
}

#[test]
fn priorities_order_the_nodes() {
    let node = |lines: &str| format!("vrrp_instance a {{\n{lines}\nvirtual_ipaddress {{ 192.0.2.10 }}\n}}\n");
    for (nodes, expected) in [
        (&["state MASTER"][..], "nodes = [\"lb1\", \"lb2\"]\npreempt = true"),
        (&["state BACKUP"], "nodes = [\"lb2\", \"lb1\"]\npreempt = true"),
        (&["state BACKUP\nnopreempt"], "nodes = [\"lb1\", \"lb2\"]\npreempt = false"),
        (&["state MASTER\nnopreempt"], "nodes = [\"lb1\", \"lb2\"]\npreempt = true"),
        (&["", "state MASTER\npriority 100"], "nodes = [\"lb2\", \"lb1\"]\npreempt = false"),
        (&["priority 90", "priority 200", ""], "nodes = [\"lb2\", \"lb3\", \"lb1\"]\npreempt = true"),
    ] {
        let texts: Vec<String> = nodes.iter().map(|lines| node(lines)).collect();
        assert_has(&valid(&texts.iter().map(String::as_str).collect::<Vec<_>>()).cluster, &[expected]);
    }
}

/// Converts a text for two nodes. Lines with `@a` and `@b` are for one of them.
fn pair(before: &str, instance: &str) -> Converted {
    valid(&[&format!(
        "{before}\nvrrp_instance v {{\n@a priority 150\n@b priority 100\nvirtual_ipaddress {{ 192.0.2.10 }}\n{instance}\n}}"
    )])
}

#[test]
fn weights_count_as_in_keepalived_or_are_named() {
    let scripts = "vrrp_script s { script /bin/s }\nvrrp_script t { script /bin/t }";
    for (group, lines, expected, note) in [
        ("", "track_script { s }", "preempt = true\n\n[vip.probe]", ""),
        ("", "track_script { s weight -51 }", "last_resort = true", ""),
        ("", "track_script { s weight 51 }", "[\"/bin/s\"]", ""),
        ("", "track_script { s weight -50 }", "/bin/s || true", "never moves"),
        ("", "nopreempt\ntrack_script { s weight -60 }", "/bin/s || true", "never moves"),
        (
            "",
            "track_script { s weight 30\nt weight 30 }",
            "/bin/s || failed=1; /bin/t || failed=1",
            "whatever the weight",
        ),
        ("", "track_script { s\nt weight -60 }", "/bin/t || true", "NOT carried over"),
        ("vrrp_sync_group g { group { v } }", "track_script { s weight -60\nt }", "[\"/bin/t\"]", ""),
        ("vrrp_sync_group g { group { v }\ntrack_script { s weight -60 } }", "", "last_resort = true", ""),
    ] {
        let site = pair(&format!("{scripts}\n{group}"), lines);
        assert_has(&site.cluster, &[expected, note]);
        assert_eq!(site.losses + site.differences == 0, note.is_empty(), "{}", site.report);
    }
}

#[test]
fn other_ports_go_to_the_holder_or_are_named() {
    for (kind, lines, is_passed, note) in [
        ("DR", "", true, ""),
        ("DR", "no_accept", false, ""),
        ("DR", "strict_mode", false, ""),
        ("DR", "nopreempt", true, "returns to the first of its `nodes`"),
        ("NAT", "", false, "ports without a virtual_server are dropped"),
    ] {
        let site = pair(
            &format!("virtual_server 192.0.2.10 80 {{\nprotocol TCP\nlb_kind {kind}\nreal_server 198.51.100.1 80\n}}"),
            lines,
        );
        assert_has(&site.cluster, &["nodes = [\"lb1\", \"lb2\"]", note]);
        assert_eq!(site.cluster.contains("default_action = \"pass\""), is_passed, "{kind} {lines}");
        assert_eq!(site.losses + site.differences == 0, note.is_empty(), "{}", site.report);
    }
    assert_has(losses(&pair("global_defs { vrrp_strict }", "")), &["`vrrp_strict`: keepalived drops packets"]);
}

#[test]
fn host_with_several_addresses_is_one_member() {
    let unicast = |net: &str| {
        format!("@a unicast_src_ip {net}1\n@b unicast_src_ip {net}2\nunicast_peer {{\n@a {net}2\n@b {net}1\n}}")
    };
    for net in ["2001:db8::", "198.51.100."] {
        let first = format!("vrrp_instance w {{\n{}\nvirtual_ipaddress {{ {net}10 }}\n}}", unicast(net));
        let site = pair(&first, &unicast("192.0.2."));
        assert_eq!((site.nodes.len(), site.losses), (2, 0), "{}", site.cluster);
    }
}

#[test]
fn other_names_of_interfaces_become_aliases() {
    let inner = "virtual_ipaddress {\n@a 198.51.100.1 dev eth1\n@b 198.51.100.1 dev eth0\n}";
    let site = pair("", &format!("@a interface eth0\n@b interface ens5\n{inner}"));
    assert_has(&site.nodes[1], &["name = \"ens5\"\nalias = \"eth0\"", "name = \"eth0\"\nalias = \"eth1\""]);
    assert_eq!(site.report, "");
}

#[test]
fn schedulers_limits_and_checks_of_single_servers_are_carried_over() {
    let site = |protocol: &str, settings: &str, first_server: &str| {
        let text = format!(
            "vrrp_instance a {{\ninterface eth0\nvirtual_ipaddress {{\n192.0.2.10\n}}\n}}\n\
             virtual_server 192.0.2.10 80 {{\nlb_kind DR\nprotocol {protocol}\n{settings}\n\
             real_server 192.0.2.21 80 {{\n{first_server}\n}}\nreal_server 192.0.2.22 80 {{\n}}\n}}\n"
        );
        let converted = valid(&[&text]);
        assert_eq!(losses(&converted), "");
        converted.cluster
    };
    for (algorithm, scheduler) in
        [("rr", "round-robin"), ("wrr", "round-robin"), ("lc", "least-connections"), ("wlc", "least-connections")]
    {
        assert_has(&site("TCP", &format!("lb_algo {algorithm}"), ""), &[&format!("scheduler = \"{scheduler}\"")]);
    }
    assert_has(&site("UDP", "lb_algo rr\nops", ""), &["scheduler = \"per-datagram\""]);
    assert_has(&site("TCP", "lb_algo lc", "uthreshold 50"), &["max_connections = 50"]);
    let own_checks = valid(&[&BALANCED.replacen("path /health", "path /other", 1)]);
    assert_has(&own_checks.cluster, &["path = \"/other\"", "path = \"/health\""]);
}

#[test]
fn losses_are_named_with_their_lines() {
    let second_vip =
        "}\nvirtual_server 192.0.2.11 80 { protocol TCP\nreal_server 198.51.100.11 8080 }\nvirtual_server_group";
    for (text, from, to, loss) in [
        (FLOATING, "interval 2", "interval soon", "n1:9: `interval soon`: the value is not valid"),
        (FLOATING, "fall 3", "weight 5 reverse", "n1:38: `web`: a probe cannot be reversed"),
        (FLOATING, "2001:db8::10", "{{ vip }}", "n1:43-48: `vrrp_instance six`: it has no address"),
        (FLOATING, "$NET=", "include n1\n$NET=", "n1:6: `include n1`: the files include each other"),
        (FLOATING, "$NET=", "}\n$NET=", "n1:6: `}`: this brace closes no block"),
        (FLOATING, "$NET=", "~SEQ(i, 2) x\n$NET=", "n1:6: `~SEQ(i, 2) x`: loops are not expanded"),
        (FLOATING, "$NET=", "auth x auth_pass y\n$NET=", "n1:6: `auth`: the converter does not know"),
        (BALANCED, "192.0.2.10 80", "fwmark 1", "n1:8-35: `virtual_server fwmark 1`: XDP runs before"),
        (BALANCED, "}\nvirtual_server_group", second_vip, "n1:36-37: `virtual_server 192.0.2.11 80`: in mode \"nat\""),
        (BALANCED, "lvs_method TUN", "lvs_method NAT", "n1:37: `203.0.113.1-2 53`: in mode \"nat\""),
    ] {
        assert_has(losses(&valid(&[&text.replacen(from, to, 1)])), &[loss]);
    }
}

#[test]
fn second_file_is_named_where_it_differs() {
    assert_eq!(losses(&valid(&[BALANCED, BALANCED])), "");
    let site = valid(&[BALANCED, &BALANCED.replace("weight 3", "weight 4")]);
    assert_has(losses(&site), &["n2:8-35: `virtual_server 192.0.2.10 80`: an earlier virtual_server differs"]);
}

#[test]
fn way_of_saving_changes_nothing_or_is_named() {
    let original = valid(&[FLOATING]);
    for text in [
        format!("\u{feff}{}", FLOATING.replace('\n', "\r\n")),
        FLOATING.replace('\n', " \n").replace("    ", "\t"),
        FLOATING.replace("    ", "\u{a0}").trim_end().to_owned(),
        FLOATING.replace("a comment", "Latin-1: caf\u{fffd}"),
    ] {
        let site = valid(&[&text]);
        assert_eq!((&site.nodes, &site.cluster), (&original.nodes, &original.cluster), "{text}");
    }
    assert_has(&valid(&[&FLOATING.replace("check web", "check caf\u{fffd}")]).report, &["bytes that are not UTF-8"]);
}

#[test]
fn definition_may_have_several_lines() {
    let text = "$VIP= \\\nvrrp_instance v$N { \\\nvirtual_ipaddress { 192.0.2.${N} } \\\n}\n$N=7\n$VIP\n$N=8\n$VIP\n";
    let site = valid(&[text]);
    assert_has(&site.cluster, &["\"192.0.2.7\"", "\"192.0.2.8\""]);
    assert_eq!(site.report, "");
}

/// A line counts as used only if the new files change without it.
#[test]
fn every_line_is_used_or_named() {
    let files = |text: &str| {
        let site = converted(&[text]);
        (site.nodes, site.cluster.lines().filter(|line| !line.starts_with('#')).collect::<String>())
    };
    // The samples must not spell out defaults.
    let balanced =
        BALANCED.replace("lb_kind NAT", "").replace("protocol UDP", "").replace("interface eth0", "interface eth3");
    for text in [&FLOATING.replace("priority 100", "priority 200"), &balanced.replace("retry 2", "")] {
        let lines: Vec<&str> = text.lines().collect();
        for (index, line) in lines.iter().enumerate() {
            let with = |new: &str| [&lines[..index], &[new], &lines[index + 1..]].concat().join("\n");
            let is_blank = line.trim().is_empty() || line.trim() == "}" || line.starts_with('!');
            let without =
                if line.contains("priority") { line.replace("200", "1").replace("150", "250") } else { String::new() };
            assert!(is_blank || is_named(text, index + 1) || files(&with(&without)) != files(text), "{line}");
            assert!(is_named(&with(&format!("unheard of\n{line}")), index + 1), "before {line}");
        }
    }
}

#[test]
fn damaged_input_gives_valid_files() {
    for text in [FLOATING, BALANCED] {
        let words: Vec<&str> = text.split_inclusive([' ', '\n']).filter(|word| *word != " ").collect();
        let damage = ["", "{", "}", "\"é\\", "-1 ", "0 ", "1e99\n", "::1 ", "\0\u{1b} ", "192.0.2.10 ", "${"];
        for (index, word) in (0..words.len()).zip(damage.iter().cycle()) {
            valid(&[&[&words[..index], &[*word], &words[index + 1..]].concat().concat()]);
        }
    }
    for text in ["{ ".repeat(10_000), "$A=$A $A\n$A".into(), "@\n@^\n$=\ninclude".into()] {
        assert!(valid(&[&text]).losses > 0);
    }
}

#[test]
fn misspelt_password_is_not_copied() {
    let anywhere = ["auth_pas hunter2", "auht_psas hunter2", "AUTH_PASS=hunter2", "auth_type PASS atuh_pas hunter2"];
    let in_block = anywhere.iter().chain(&["auth_passhunter2", "auth_pass\nhunter2"]);
    let in_block = in_block.map(|line| FLOATING.replace("auth_pass hunter2", line));
    for text in in_block.chain(anywhere.map(|line| FLOATING.replace("nopreempt", line))) {
        let site = valid(&[&text]);
        let output = [site.nodes.concat(), site.cluster, site.report].concat();
        assert!(!output.contains("hunter2"), "{output}");
    }
}

#[test]
fn mutated_words_cause_no_panic() {
    let mut random = fastrand::Rng::with_seed(1);
    let numbers = ["0\n", "4294967295\n", "18446744073709551615\n", "1.8e19\n", "nan\n"];
    for text in [FLOATING, BALANCED].repeat(200) {
        let mut words: Vec<&str> = text.split_inclusive([' ', '\n']).filter(|word| *word != " ").collect();
        for _ in 0..random.usize(1..8) {
            let index = random.usize(..words.len());
            let choices = if words[index].trim().parse::<u32>().is_ok() { &numbers[..] } else { &words[..] };
            words[index] = choices[random.usize(..choices.len())];
        }
        fuzz(words.concat().as_bytes());
    }
}
