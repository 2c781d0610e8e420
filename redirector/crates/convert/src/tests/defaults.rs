//! Where a keyword is missing, keepalived's default applies or the report names the difference.

use super::{assert_has, valid};

#[test]
fn virtual_server_has_the_defaults_of_keepalived() {
    for (port, settings, server, expected) in [
        ("80", "", "", "scheduler = \"least-connections\""),
        ("80", "", "", "protocol = \"udp\""),
        ("80", "", "", "for TCP, add `protocol TCP`"),
        ("", "lb_algo rr", "", "hash = \"client\""),
        ("80", "weight 7", "", "weight = 7"),
        ("80", "", "SMTP_CHECK", "HELO smtpchecker.keepalived.org"),
        ("80", "", "TCP_CHECK", "and not after 1s"),
        ("80", "", "HTTP_GET { url { path / } }", "and not after 3s"),
        ("80", "", "HTTP_GET { url { status_code 200 }\nurl { path /b } }", "path = \"/b\""),
        ("80", "", "MISC_CHECK { misc_path /bin/a\nmisc_timeout 0 }", "timeout = \"60s\""),
        ("80", "", "notify_up /bin/a", "keepalived_script"),
    ] {
        let text =
            format!("virtual_server 192.0.2.10 {port} {{\nlb_kind DR\n{settings}\nreal_server 192.0.2.21 {{\n{server}");
        assert_has(&valid(&[&text]).cluster, &[expected]);
    }
}

#[test]
fn state_and_priority_follow_from_each_other() {
    let node = |lines: &str| format!("vrrp_instance a {{\n{lines}\nvirtual_ipaddress {{ 192.0.2.10 }}\n}}\n");
    let first_is_preferred = ["nodes = [\"lb1\", \"lb2\"]\npreempt = true"];
    assert_has(&valid(&[&node("state MASTER"), &node("priority 200")]).cluster, &first_is_preferred);
    assert_has(&valid(&[&node("priority 255")]).cluster, &first_is_preferred);
}
