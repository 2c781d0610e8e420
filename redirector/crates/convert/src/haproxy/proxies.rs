//! Gives each `frontend`, `backend` and `listen` the lines that apply to it: its own, and those of its `defaults`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use super::values::{self, HostText, host_and_ports};
use crate::render::string;
use crate::statement::Statement;

/// What a line or a server's option sets. A later line with the same key replaces an earlier or inherited one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    Disabled,
    Mode,
    DefaultBackend,
    /// A `use_backend` without a condition.
    UseBackend,
    /// A rule that chooses the backend or the server.
    Switch,
    /// A rule that reads or changes HTTP.
    HttpRule,
    Balance,
    Cookie,
    AllBackups,
    CheckKind,
    CheckTimeout,
    ClientTimeout,
    ServerTimeout,
    TunnelTimeout,

    // Options of a server.
    Backup,
    Weight,
    MaxConnections,
    SlowStart,
    OnMarkedDown,
    Resolvers,
    Tls,
    Check,
    CheckAddress,
    CheckPort,
    CheckTls,
    CheckName,
    CaFile,
    Verify,
    Interval,
    Rise,
    Fall,
}

impl Key {
    fn of_line(line: &Statement) -> Option<Self> {
        Some(match (line.word(0), line.word(1)) {
            ("disabled" | "enabled", _) => Self::Disabled,
            ("mode", _) => Self::Mode,
            ("default_backend", _) => Self::DefaultBackend,
            ("use_backend", name) if line.words.len() == 2 && !name.contains('%') => Self::UseBackend,
            ("use_backend" | "use-server", _) => Self::Switch,
            ("http-request" | "http-response" | "http-after-response" | "redirect" | "block", _) => Self::HttpRule,
            ("filter" | "use-fcgi-app", _) => Self::HttpRule,
            // The rules before HAProxy 2.1, such as `reqadd`.
            (keyword, _) if keyword.starts_with("req") || keyword.starts_with("rsp") => Self::HttpRule,
            ("balance", _) => Self::Balance,
            ("cookie", _) => Self::Cookie,
            ("option", "allbackups") => Self::AllBackups,
            ("no", "option") if line.word(2) == "allbackups" => Self::AllBackups,
            ("option", kind) if kind.ends_with("chk") || kind.ends_with("-check") => Self::CheckKind,
            ("timeout", "check") => Self::CheckTimeout,
            ("timeout", "client") | ("clitimeout", _) => Self::ClientTimeout,
            ("timeout", "server") | ("srvtimeout", _) => Self::ServerTimeout,
            ("timeout", "tunnel") => Self::TunnelTimeout,
            _ => return None,
        })
    }

    fn of_option(option: &Statement) -> Option<Self> {
        Some(match option.word(0) {
            "disabled" | "enabled" => Self::Disabled,
            "backup" | "no-backup" => Self::Backup,
            "weight" => Self::Weight,
            "maxconn" => Self::MaxConnections,
            "slowstart" => Self::SlowStart,
            "on-marked-down" => Self::OnMarkedDown,
            "resolvers" => Self::Resolvers,
            "ssl" | "no-ssl" => Self::Tls,
            "check" | "no-check" => Self::Check,
            "addr" => Self::CheckAddress,
            "port" => Self::CheckPort,
            "check-ssl" | "no-check-ssl" => Self::CheckTls,
            "check-sni" | "verifyhost" => Self::CheckName,
            "ca-file" => Self::CaFile,
            "verify" => Self::Verify,
            "inter" => Self::Interval,
            "rise" => Self::Rise,
            "fall" => Self::Fall,
            _ => return None,
        })
    }
}

/// The line that applies for each key. Its size has a bound, so inheriting it takes a constant time.
#[derive(Clone, Default)]
pub(super) struct Settings<'a>(BTreeMap<Key, &'a Statement>);

impl<'a> Settings<'a> {
    pub(super) fn get(&self, key: Key) -> Option<&'a Statement> {
        self.0.get(&key).copied()
    }

    /// As [`Self::get`], and marks the line as used.
    pub(super) fn take(&self, key: Key) -> Option<&'a Statement> {
        self.get(key).inspect(|line| line.mark_used())
    }

    /// Returns whether a switch is on, such as `backup` and not `no-backup`.
    pub(super) fn is_on(&self, key: Key) -> bool {
        self.take(key).is_some_and(|line| !line.word(0).starts_with("no") && line.word(0) != "enabled")
    }

    fn set(&mut self, key: Key, line: &'a Statement) {
        if self.0.insert(key, line).is_some_and(|old| key == Key::UseBackend && old.words != line.words) {
            // Of several rules, the first one decides.
            self.0.insert(Key::Switch, line);
        }
    }

    fn set_options(&mut self, line: &'a Statement) {
        self.0.extend(line.block.iter().filter_map(|option| Some((Key::of_option(option)?, option))));
    }
}

/// What a section gets from its `defaults`.
#[derive(Clone, Default)]
struct Inherited<'a> {
    settings: Settings<'a>,
    default_server: Settings<'a>,
    check_rules: CheckRules<'a>,
}

/// The lines `http-check` and `tcp-check`.
#[derive(Clone, Default)]
pub(super) struct CheckRules<'a> {
    pub(super) lines: Rc<[&'a Statement]>,
    /// Whether the words of a line are unknown.
    pub(super) have_gap: bool,
}

/// A `server` or a `server-template`.
pub(super) struct Server<'a> {
    pub(super) line: &'a Statement,
    /// Its options, and those of each `default-server` before it.
    pub(super) options: Settings<'a>,
}

/// A `frontend`, a `backend`, or a `listen`, which is both.
pub(super) struct Proxy<'a> {
    pub(super) section: &'a Statement,
    pub(super) settings: Settings<'a>,
    pub(super) check_rules: CheckRules<'a>,
    pub(super) servers: Vec<Server<'a>>,
}

impl<'a> Proxy<'a> {
    pub(super) fn name(&self) -> &'a str {
        self.section.word(1)
    }

    pub(super) fn is_frontend(&self) -> bool {
        self.section.word(0) != "backend"
    }

    pub(super) fn is_backend(&self) -> bool {
        self.section.word(0) != "frontend"
    }
}

/// The proxies that HAProxy runs.
#[derive(Default)]
pub(super) struct Proxies<'a> {
    pub(super) all: Vec<Proxy<'a>>,
    /// The positions by name. A frontend and a backend may have the same.
    frontends: BTreeMap<&'a str, usize>,
    pub(super) backends: BTreeMap<&'a str, usize>,
    /// The first name server of each `resolvers` section, as TOML. `None` stands for those of the host.
    pub(super) resolvers: BTreeMap<&'a str, Option<String>>,
}

impl<'a> Proxies<'a> {
    pub(super) fn read(sections: &'a [Statement]) -> Self {
        let mut proxies = Self::default();
        let mut last_defaults = Inherited::default();
        let mut named_defaults = BTreeMap::new();
        for section in sections.iter().filter(|section| section.loss().is_none()) {
            let inherited = match (section.word(0), section.option("from")) {
                ("global", _) => {
                    section.mark_all_unneeded("it concerns only HAProxy's own process");
                    continue;
                }
                ("peers", _) => {
                    section.mark_all_unneeded("the nodes replicate their flows");
                    continue;
                }
                ("resolvers", _) => {
                    proxies.resolvers.insert(section.word(1), name_server(section));
                    continue;
                }
                ("defaults" | "frontend" | "backend" | "listen", Some(name)) => named_defaults.get(name).cloned(),
                ("frontend" | "backend" | "listen", None) => Some(last_defaults.clone()),
                ("defaults", None) => Some(Inherited::default()),
                _ => continue,
            };
            let Some(mut inherited) = inherited else {
                section.mark_lost("no earlier `defaults` has the name after `from`");
                continue;
            };

            let servers = inherited.add_lines(section);
            if section.word(0) == "defaults" {
                section.mark_used();
                named_defaults.insert(section.word(1), inherited.clone());
                last_defaults = inherited;
            } else {
                proxies.add(Proxy {
                    section,
                    settings: inherited.settings,
                    check_rules: inherited.check_rules,
                    servers,
                });
            }
        }
        proxies
    }

    /// Adds a proxy, unless it is disabled or an earlier one has its name, as in the file of a second node.
    fn add(&mut self, proxy: Proxy<'a>) {
        if proxy.settings.is_on(Key::Disabled) {
            return proxy.section.mark_all_unneeded("it is disabled");
        }
        let as_frontend = self.frontends.get(proxy.name()).filter(|_| proxy.is_frontend());
        let as_backend = self.backends.get(proxy.name()).filter(|_| proxy.is_backend());
        if let Some(earlier) = as_frontend.or(as_backend).map(|position| self.all[*position].section) {
            if are_equal(earlier, proxy.section) {
                return proxy.section.mark_all_unneeded(&format!("{} has the same", earlier.location));
            }
            return proxy.section.mark_lost(format!("{} has this name, with other lines", earlier.location));
        }
        self.frontends.extend(proxy.is_frontend().then_some((proxy.name(), self.all.len())));
        self.backends.extend(proxy.is_backend().then_some((proxy.name(), self.all.len())));
        self.all.push(proxy);
    }
}

impl<'a> Inherited<'a> {
    /// Applies the lines of a section in their order, and returns its servers.
    fn add_lines(&mut self, section: &'a Statement) -> Vec<Server<'a>> {
        // A section with rules of its own inherits none.
        let rules = section.all("http-check|tcp-check");
        if !rules.is_empty() {
            let have_gap = rules.iter().any(|rule| rule.loss().is_some());
            self.check_rules = CheckRules { lines: rules.into(), have_gap };
        }

        let mut servers = Vec::new();
        for line in &section.block {
            match (line.word(0), Key::of_line(line)) {
                // A rule counts even if its words are unknown.
                (_, Some(key @ (Key::Switch | Key::HttpRule))) => self.settings.set(key, line),
                _ if line.loss().is_some() => {}
                (_, Some(key)) => self.settings.set(key, line),
                ("default-server", _) => {
                    line.mark_used();
                    self.default_server.set_options(line);
                }
                ("server" | "server-template", _) => {
                    let mut options = self.default_server.clone();
                    options.set_options(line);
                    servers.push(Server { line, options });
                }
                _ => {}
            }
        }
        servers
    }
}

fn are_equal(one: &Statement, other: &Statement) -> bool {
    one.words == other.words
        && one.block.len() == other.block.len()
        && one.block.iter().zip(&other.block).all(|(one, other)| are_equal(one, other))
}

fn name_server(resolvers: &Statement) -> Option<String> {
    resolvers.mark_used();
    let lines = resolvers.all("nameserver");
    let (first, further) = lines.split_first()?;
    further.iter().for_each(|line| line.mark_lost("a pool has one `resolver`; without it, it uses /etc/resolv.conf"));
    let (HostText::Address(address), port) = host_and_ports(first, first.word(2))? else {
        return first.lose("a `resolver` is an IP address");
    };
    first.mark_used();
    Some(string(&SocketAddr::new(address, values::port(first, port)?).to_string()))
}
