//! Conversions of haproxy.cfg. Each result must be a valid configuration.

use std::path::Path;

use super::{KEY, assert_has, converted, losses, valid};
use crate::{Converted, Source, convert};

const SITE: &str = r#"global
    stats socket /run/haproxy.sock
    setenv NET 192.0.2
defaults base
    mode tcp
    timeout client 8h
    timeout server 30000
    default-server check inter 3s fall 4
defaults web from base
    mode http
    option httpchk GET /health HTTP/1.1\r\nHost:\ www.example.org
frontend www
    bind "${NET}.10:80,${NET}.10:8080"
    default_backend app
backend app
    balance leastconn
    http-check expect status 200,204
    server a "$NET.21:8000" weight 2 maxconn 50 slowstart 30s
    server b 192.0.2.22:8000 slowstart 30s disabled
    server sorry 192.0.2.23:8000 backup no-check
listen db from base
    bind 2001:db8::10:5432
    acl office src 2001:db8:1::1/48 192.0.2.0/255.255.255.0
    tcp-request connection reject if !office
    option httpchk GET /primary
    default-server port 8008 on-marked-down shutdown-sessions
    server db1 [2001:db8::21]:5432
    server db2 db2.example.org:5432
listen stats
    bind :8404
    stats enable
    stats auth admin:hunter2
"#;

const KEEPALIVED: &str = "vrrp_script check {
    script \"/usr/bin/killall -0 haproxy\"
}
vrrp_instance a {
    interface eth1
    unicast_src_ip 192.0.2.1
    unicast_peer { 192.0.2.2 }
    virtual_ipaddress { 192.0.2.10 }
    track_script { check }
}
";

/// Converts a `listen` section with these lines before its server.
fn listen(lines: &str, server: &str) -> Converted {
    valid(&[&format!("listen a\nbind 192.0.2.10:80\n{lines}\nserver s 192.0.2.21:8080 {server}\n")])
}

#[test]
fn sections_become_services_and_pools() {
    let site = valid(&[SITE]);
    assert_eq!(losses(&site), "");
    assert_has(
        &site.cluster,
        &[
            "tcp_established = \"28800s\"",
            "name = \"www-8080\"\nvip = \"192.0.2.10\"\nprotocol = \"tcp\"\nports = 8080\nscheduler = \"least-connections\"",
            "name = \"app\"\nmode = \"snat\"\nbackup = \"app-backup\"\n\n[pool.health]\nslow_start = \"30s\"\npanic_threshold = 0",
            "kind = \"http\"\nport = 8000\npath = \"/health\"\nstatus = [\"200\", \"204\"]\nhost = \"www.example.org\"",
            "interval = \"3s\"\ntimeout = \"3s\"\nrise = 2\nfall = 4",
            "address = \"192.0.2.21\"\nport = 8000\nweight = 2\nmax_connections = 50",
            "address = \"192.0.2.22\"\nport = 8000\nstate = \"out\"",
            "vip = \"2001:db8::10\"\nprotocol = \"tcp\"\nports = 5432\nscheduler = \"round-robin\"\nclients = [\"2001:db8:1::/48\"]",
            "on_down = \"reset\"\nprobe_selects_role = true",
            "port = 8008\npath = \"/primary\"",
            "address = \"db2.example.org\"",
        ],
    );
    assert_has(&site.report, &["n1:12: `frontend www`: `mode http` becomes a TCP service", "n1:29-32: `listen stats`"]);
}

#[test]
fn unknown_addresses_are_named_in_the_file_and_in_the_tasks() {
    let text = "listen a\nbind :::80\nserver s app.example.org:80\n";
    let site = valid(&[text]);
    for blank in ["\"FILL-IN\"", "FILL-IN-VIP-IPV4", "FILL-IN-VIP-IPV6", "FILL-IN-SOURCE-IPV4", "FILL-IN-SOURCE-IPV6"] {
        assert_has(&site.cluster, &[blank]);
        assert_has(&site.tasks.concat(), &[blank]);
    }
    let node = redirector_config::parse("node.toml", &site.nodes[0]).unwrap();
    assert!(redirector_config::merge("cluster.toml", &site.cluster, &node).is_err());
}

#[test]
fn wildcard_is_served_at_the_addresses_of_keepalived() {
    let haproxy = "listen a\nbind *:80\nserver s 192.0.2.1:8080\nserver vip 192.0.2.10:81\n";
    let site = valid(&[haproxy, KEEPALIVED, haproxy]);
    assert_has(&site.cluster, &["address = \"192.0.2.10\"\nadvertise = \"arp\"", "vip = \"192.0.2.10\""]);
    assert_has(&site.report, &["it watches HAProxy", "n3:1-4: `listen a`: n1:1 has the same", "this is a VIP"]);
    assert_eq!((site.losses, site.cluster.matches("FILL-IN-SOURCE").count()), (1, 2));
    assert!(site.nodes[0].contains("local_clients") && !site.nodes[1].contains("local_clients"));
}

#[test]
fn address_without_a_converted_section_keeps_floating_with_haproxy() {
    let haproxy = "frontend a\nbind *:443 ssl crt a.pem\ndefault_backend b\nbackend b\nserver s 192.0.2.21:80\n";
    let site = valid(&[KEEPALIVED, haproxy]);
    assert_has(&site.cluster, &["advertise = \"floating\"", "\"haproxy\""]);
    assert_has(losses(&site), &["does not terminate TLS"]);
}

#[test]
fn lines_are_carried_over() {
    for (lines, server, expected) in [
        ("balance source", "", "hash = \"client\""),
        ("stick-table type ip size 1m\nstick on src", "", "hash = \"client\""),
        ("", "weight 0\nserver t 192.0.2.22", "state = \"draining\""),
        ("server t 192.0.2.22:+1000", "", "port = 1080"),
        ("server t 192.0.2.22 backup\nserver u 192.0.2.23 backup", "", "one_active = true"),
        ("option allbackups\nserver t 192.0.2.22 backup\nserver u 192.0.2.23 backup", "", "backup = \"a-backup\""),
        ("server-template t 1-3 app.example.org:80", "", "dns = \"app.example.org\""),
        ("", "resolvers r\nresolvers r\nnameserver n 192.0.2.53:53", "resolver = \"192.0.2.53:53\""),
        ("bind 192.0.2.11:81-82", "", "ports = 82"),
        ("bind 192.0.2.21:81", "", "vip = \"FILL-IN-VIP-IPV4\""),
        ("tcp-request content accept if { src 10.0.0.0/8 }\ntcp-request content reject", "", "[\"10.0.0.0/8\"]"),
        ("tcp-request connection reject unless { src 10.0.0.0/8 } || { src 11.0.0.0/8 }", "", "\", \"11.0.0.0/8\"]"),
        ("", "check port 9200 inter 1500000us", "kind = \"tcp\"\nport = 9200\ninterval = \"1500ms\""),
        ("timeout check 500", "check check-ssl verify none", "ca = \"none\"\ninterval = \"2s\"\ntimeout = \"500ms\""),
        ("", "check check-ssl ca-file /ca.pem check-sni a.example", "ca = \"/ca.pem\"\nhost = \"a.example\""),
        ("option mysql-check user probe post-41", "check", "kind = \"mysql\"\nport = 8080\nuser = \"probe\""),
        ("option pgsql-check user probe", "check", "kind = \"postgres\""),
        ("option redis-check", "check", "query = \"PING\""),
        ("option ldap-check", "check", "kind = \"ldap\""),
        ("option smtpchk EHLO a.example", "check", "send = \"EHLO a.example"),
        ("option httpchk\nhttp-check expect ! rstatus ^5", "check", "status = [\"200-499\"]"),
        ("option httpchk\nhttp-check expect rstatus (2|4)[0-9][0-9]", "check", "[\"200-299\", \"400-499\"]"),
        ("option httpchk\nhttp-check expect string 'all ok'", "check", "status = [\"200-599\"]\nbody = \"all ok\""),
        ("option httpchk\nhttp-check connect ssl port 443\nhttp-check send uri /a hdr X-A b", "check", "[\"X-A: b\"]"),
        (
            "option tcp-check\ntcp-check send-binary 4100\ntcp-check expect string a\\ \\x42",
            "check",
            "expect = \"a B\"",
        ),
        ("option tcp-check\ntcp-check send '$a\\n'\"#\\$\" # comment", "check", r#"send = "$a\\n#$""#),
        ("balance \"${ALGORITHM-leastconn}\"", "", "least-connections"),
        (".if !defined(A) && streq(a,a)\nbalance source\n.else\nbalance first\n.endif", "", "hash = \"client\""),
        (".if 0\n.if 1\nbalance first\n.endif\n.elif 1\nbalance source\n.endif", "", "hash = \"client\""),
    ] {
        let site = listen(lines, server);
        assert_has(&site.cluster, &[expected]);
        assert_eq!(losses(&site), "", "{lines} {server}");
    }
}

#[test]
fn range_stays_one_service_if_the_servers_have_no_ports() {
    let site = valid(&["listen ftp 192.0.2.10:10000-20000\nserver s 192.0.2.21\n"]);
    assert_has(&site.cluster, &["ports = \"10000-20000\""]);
}

#[test]
fn default_server_applies_to_later_servers_and_new_defaults_reset_the_old() {
    let site = listen("server first 192.0.2.22\ndefault-server weight 5", "");
    assert_eq!(site.cluster.matches("weight = 5").count(), 1);
    let site = valid(&["defaults\nbalance source\ndefaults\nlisten a\nbind :80\nserver s 192.0.2.21\n"]);
    assert_has(&site.cluster, &["round-robin"]);
}

#[test]
fn losses_are_reported_and_the_service_stays() {
    for (lines, server, expected) in [
        ("option tcplog", "", "n1:3: `option tcplog`: there is no log line"),
        ("", "send-proxy-v2 check", "n1:4: `send-proxy-v2`: no PROXY header"),
        ("tcp-request connection reject if { src 10.0.0.0/8 }", "", "no deny list"),
        ("tcp-request connection reject unless { src office.example }", "", "ALL clients can connect"),
        ("tcp-request connection reject unless { src 10.0.0.0/8 } { src_port 1 }", "", "only a frontend's list"),
        ("bind 192.0.2.10:70-90", "", "has this port"),
        ("bind [2001:db8::10]:80", "", "servers of the other"),
        ("bind /run/a.sock", "", "no Unix socket"),
        ("server t 127.0.0.1:80", "", "loopback"),
        ("server t \"$MISSING:80\"", "", "$MISSING is not set"),
        ("bind 192.0.2.10:81\nserver t 192.0.2.22:+1", "", "a pool for each port"),
        ("option httpchk\nhttp-check expect rstring a.*b", "check", "only L4 checks"),
        ("option httpchk", "check addr 192.0.2.99", "own address"),
        ("balance uri", "", "reads no content"),
        ("bogus line", "", "does not know"),
    ] {
        let site = listen(lines, server);
        assert_has(losses(&site), &[expected]);
        assert!(site.cluster.contains("[[service]]") && !site.cluster.contains("probe]"), "{}", site.cluster);
    }
}

#[test]
fn section_is_left_out_if_a_service_would_do_something_else() {
    for (lines, server, expected) in [
        ("mode http\nhttp-request deny if { path /admin }", "", "the rule in n1:4 needs HTTP"),
        ("use_backend b if { req.ssl_sni a.example }", "", "routes by a condition"),
        ("", "ssl verify none", "HAProxy encrypts"),
        ("tcp-request connection reject unless { src 2001:db8::/32 }", "", "allow no client"),
        ("default_backend missing", "", "names no backend"),
    ] {
        let site = listen(lines, server);
        assert_has(losses(&site), &["`listen a`", expected]);
        assert!(!site.has_vips && !site.cluster.contains("[[pool]]"), "{}", site.cluster);
    }
}

#[test]
fn environment_and_lists_of_clients_come_from_the_host() {
    let text =
        "listen a\nbind \"$VIP:80\"\ntcp-request connection reject if !{ src -f allowed }\nserver s \"${S[*]}\"\n";
    let include = |path: &Path| {
        assert_eq!(path, "etc/allowed");
        Ok(vec![Source { path: path.to_owned(), text: "# office\r\n10.0.0.0/8\r\n".to_owned() }])
    };
    let environment = |name: &str| Some(if name == "VIP" { "192.0.2.10" } else { "192.0.2.21 weight 3" }.to_owned());
    let sources = [Source { path: "etc/haproxy.cfg".into(), text: text.to_owned() }];
    let site = convert(&sources, &include, &environment, &["192.0.2.1".parse().unwrap()], KEY);
    site.check().unwrap();
    assert_has(&site.cluster, &["vip = \"192.0.2.10\"", "[\"10.0.0.0/8\"]", "weight = 3", "address = \"192.0.2.1\""]);
}

#[test]
fn passwords_are_not_copied() {
    let redis = "option tcp-check\ntcp-check send AUTH\\ hunter2\\r\\n\ntcp-check expect string +OK\n\
                 tcp-check send info\\r\\n\ntcp-check expect string role:master";
    let site = listen(redis, "check");
    assert_has(&site.cluster, &["passwords/redis-a\"\nquery = \"INFO\"\nreceive = \"role:master\"", "selects_role"]);
    assert_has(&site.tasks.concat(), &["password_file"]);
    for lines in [
        redis,
        "stats auth admin:hunter2",
        "stast auth admin:hunter2",
        "option httpchk GET /?token=hunter2",
        "option httpchk\nhttp-check send hdr Authorization 'Bearer hunter2'",
        "option tcp-check\ntcp-check send PASS\\ hunter2",
        "userlist u\nuser a insecure-password hunter2",
    ] {
        let cluster = listen(lines, "check").cluster;
        assert!(!cluster.contains("hunter2"), "{cluster}");
    }
}

#[test]
fn file_from_windows_gives_the_same_result() {
    assert_eq!(valid(&[&format!("\u{feff}{}", SITE.replace('\n', "\r\n"))]).cluster, converted(&[SITE]).cluster);
}

#[test]
fn mutated_files_stay_valid() {
    let mut random = fastrand::Rng::with_seed(1);
    let odd = ["0 ", "65536\n", "18446744073709551615d ", "\"", "\\x00 ", "é\n", "{ ", ":: ", "[ ", "'' "];
    for _ in 0..500 {
        let mut words: Vec<&str> = SITE.split_inclusive([' ', '\n']).filter(|word| *word != " ").collect();
        for _ in 0..random.usize(1..8) {
            let index = random.usize(1..words.len());
            let choices = if random.bool() { &odd[..] } else { &words[..] };
            words[index] = choices[random.usize(..choices.len())];
        }
        valid(&[&words.concat(), KEEPALIVED][..random.usize(1..=2)]);
    }
}
