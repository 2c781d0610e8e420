//! Gives a server its probe: the check of its section, with the server's own port, TLS and timing.

use std::time::Duration;

use redirector_config::ProbeLogin;

use super::checks::Check;
use super::proxies::{Key, Proxy, Server, Settings};
use super::values::{self, limited};
use crate::render::string;
use crate::site::{Backend, Keys, Probe, ProbeRequest, Timing};
use crate::values::{PROBE_INTERVALS, is_domain, probe_timeouts};

// HAProxy's defaults.
const INTERVAL: Duration = Duration::from_secs(2);
const RISE: u32 = 2;
const FALL: u32 = 3;

/// Returns `None` if the server has no check, or if the L4 check does the same.
pub(super) fn probe(proxy: &Proxy<'_>, check: &Check, server: &Server<'_>, backend: &Backend) -> Option<Probe> {
    let options = &server.options;
    if !options.is_on(Key::Check) {
        return None;
    }
    if let Some(option) = options.take(Key::CheckAddress)
        && (backend.address().is_none() || option.word(1).parse().ok() != backend.address())
    {
        return option.lose("a probe goes to the backend's own address, so this server gets only L4 checks");
    }
    let own_port = options.take(Key::CheckPort).and_then(|option| values::port(option, option.word(1)));
    let port = check.port.or(own_port).or(backend.port);
    let has_tls = options.is_on(Key::CheckTls) || check.has_tls;
    if check.only_connects() && port == backend.port && !has_tls {
        for option in [Key::Interval, Key::Rise, Key::Fall].into_iter().filter_map(|key| options.get(key)) {
            option.mark_changed("L4 checks replace a plain `check`: they run every 500 ms, and three must fail");
        }
        return None;
    }
    let Some(port) = port else {
        return options.get(Key::Check)?.lose("neither the server nor its check has a port, so it gets only L4 checks");
    };

    let mut keys = vec![("port", port.to_string())];
    keys.extend(check.keys.iter().cloned());
    let mut host = check.host.clone();
    if has_tls {
        host = host.or_else(|| certificate_name(options));
        keys.extend(tls_keys(options, host.is_some()));
    }
    keys.extend(host.map(|host| ("host", string(&host))));
    Some(Probe { request: ProbeRequest::Network(check.kind, keys), timing: timing(proxy, options) })
}

fn certificate_name(options: &Settings<'_>) -> Option<String> {
    let option = options.take(Key::CheckName)?;
    option.argument::<String>().filter(|name| is_domain(name)).or_else(|| option.lose("this is not a host name"))
}

fn tls_keys(options: &Settings<'_>, has_host: bool) -> Keys {
    let verifies = options.take(Key::Verify).is_none_or(|option| option.word(1) != "none");
    let ca = options.get(Key::CaFile).filter(|_| verifies).and_then(|option| {
        if !option.word(1).starts_with('/') || option.word(1).contains('\0') {
            return option.lose("`ca` is an absolute path, so the probe accepts any certificate");
        }
        option.mark_used();
        if !has_host {
            option.mark_changed("the certificate must also name the backend's address, or else set `host`");
        }
        Some(option.word(1))
    });
    vec![("tls", true.to_string()), ("ca", string(ca.unwrap_or(ProbeLogin::NO_CA)))]
}

fn timing(proxy: &Proxy<'_>, options: &Settings<'_>) -> Timing {
    let interval = options.take(Key::Interval).and_then(|option| {
        Some(limited(option, values::time(option)?, PROBE_INTERVALS, "a probe's interval is between 50 ms and an hour"))
    });
    let interval = interval.unwrap_or(INTERVAL);
    let timeouts = probe_timeouts(interval);
    let timeout = proxy.settings.take(Key::CheckTimeout).and_then(|line| {
        let wanted = values::time(line).filter(|time| !time.is_zero())?;
        Some(limited(line, wanted, timeouts.clone(), "a probe ends within its interval, and within a minute"))
    });
    let count = |key| {
        let option = options.take(key)?;
        Some(limited(option, option.argument()?, 1..=100, "a probe counts from 1 to 100 results"))
    };
    Timing {
        interval,
        timeout: timeout.unwrap_or(*timeouts.end()),
        rise: count(Key::Rise).unwrap_or(RISE),
        fall: count(Key::Fall).unwrap_or(FALL),
    }
}
