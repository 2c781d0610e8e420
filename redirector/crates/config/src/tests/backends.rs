//! Schedulers, and the forms in which backends are written.

use crate::{Config, Diagnostics, ProbeKind, parse};

fn site(service: &str, pool: &str, backend: &str) -> Result<Config, Diagnostics> {
    let text = format!(
        "[[interface]]\nname = 'eth0'\n[[vip]]\naddress = '192.0.2.1'\n\
         [[service]]\nname = 's'\nvip = '192.0.2.1'\nprotocol = 'tcp'\nports = 80\npool = 'p'\n{service}\n\
         [[pool]]\nname = 'p'\n{pool}\nbackend = [{{ name = 'b', {backend} }}]"
    );
    parse("test", &text)
}

#[test]
fn tcp_is_stateful_by_default_and_always_with_a_scheduler_or_limit() {
    for (service, backend, is_stateful) in [
        ("", "address = '10.0.0.1'", true),
        ("stateful = false", "address = '10.0.0.1'", false),
        ("stateful = false", "address = '10.0.0.1', max_connections = 9", true),
        ("stateful = false\nscheduler = 'round-robin'", "address = '10.0.0.1'", true),
    ] {
        assert_eq!(site(service, "", backend).unwrap().services[0].stateful, is_stateful, "{service} {backend}");
    }
}

#[test]
fn unsafe_or_incomplete_login_is_rejected() {
    for (keys, expected) in [
        ("'http', password_file = '/etc/redirector/ca.key'", "only from"),
        ("'http', password_file = '/etc/redirector/passwords/../ca.key'", "only from"),
        ("'http', password_file = '/etc/redirector/passwords/..'", "only from"),
        ("'http', user = 'probe'", "\"password_file\" is missing"),
        ("'http', headers = [\"A: b\\r\\nC: d\"]", "not an HTTP header"),
        ("'ldap', password_file = '/etc/redirector/passwords/ldap'", "\"user\" is missing"),
        ("'mysql', receive = '0'", "\"query\" is missing"),
        ("'redis', ca = '/ca.crt'", "does not use TLS"),
    ] {
        let errors = crate::parse_local_probe("test", &format!("{{ kind = {keys} }}")).unwrap_err();
        assert!(errors.list()[0].message.contains(expected), "{errors}");
    }
    let pool = "[[pool]]\nname = 'db'\nprobe = { kind = 'redis', password_file = '/etc/redirector/passwords/db' }";
    assert!(crate::managed::Bundle::parse(pool).unwrap_err().to_string().contains("cannot manage"));
}

#[test]
fn backend_overrides_fields_of_the_probe() {
    let pool = "mode = 'nat'\nprobe = { kind = 'http', path = '/up', fall = 7 }";
    for (backend, expected) in [
        ("address = '10.0.0.1:8080'", (8080, "/up", 7)),
        ("address = 'web1.example.org:8080', probe = { port = 9000 }", (9000, "/up", 7)),
        ("address = '10.0.0.1', probe = { path = '/own' }", (80, "/own", 7)),
        ("address = '10.0.0.1', probe = { kind = 'http' }", (80, "/", 3)),
    ] {
        let probe = site("", pool, backend).unwrap().pools[0].backends[0].probe.clone().unwrap();
        let ProbeKind::Http { port, path, .. } = probe.request else { panic!("{probe:?}") };
        assert_eq!((port, path.as_str(), probe.fall), expected, "{backend}");
    }
}

#[test]
fn errors_name_their_field() {
    for (service, pool, backend, field) in [
        ("", "", "address = '10.0.0.300'", "address"),
        ("", "", "address = '10.0.0.1:8080'", "address"),
        ("", "", "address = '_web._tcp.example.org'", "address"),
        ("", "mode = 'nat'", "address = '[2001:db8::1]:0'", "address"),
        ("", "mode = 'nat'", "address = '10.0.0.1:81', port = 82", "port"),
        ("", "resolver = 'ns1'", "address = 'web1'", "resolver"),
        ("", "", "address = '10.0.0.1', max_connections = 0", "max_connections"),
        ("", "probe = { kind = 'redis' }", "address = '10.0.0.1', probe = { path = '/' }", "probe.path"),
        ("scheduler = 'per-datagram'", "", "address = '10.0.0.1'", "scheduler"),
        ("scheduler = 'round-robin'\nhash = 'client'", "", "address = '10.0.0.1'", "scheduler"),
    ] {
        let errors = site(service, pool, backend).unwrap_err();
        assert!(matches!(errors.list(), [one] if one.field.ends_with(field)), "{errors}");
    }
}
