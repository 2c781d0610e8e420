//! Changes of a running site: the property of the rule, and what single edits do to the committed state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proptest::prelude::*;
use redirector_config::{Advertise, BackendState, Config, ConfigVersion, EditAction, ObjectEdit, ObjectKind};
use redirector_types::node::NodeId;

use super::*;
use crate::event::Moment;
use crate::lease::{Change, CopyId, Step};
use crate::state::{ClusterState, Command, ConfigChange, Content, ContentChange, FailedBackends, Origin};

const NODE: &str = "node = { id = 1 }
    cluster = { key = '000102030405060708090a0b0c0d0e0f', ca = 'a', certificate = 'b', private_key = 'c' }
    interface = [{ name = 'eth0' }]";

const SITE: &str = "member = [
        { name = 'n1', address = '192.0.2.1', interface = 'eth0', source = ['192.0.2.101', '192.0.2.111'] },
        { name = 'n2', address = '192.0.2.2', interface = 'eth0', source = '192.0.2.102' },
        { name = 'n3', address = '192.0.2.3', interface = 'eth0', source = '192.0.2.103' },
    ]
    witness = [{ name = 'n9', address = '192.0.2.9' }]
    vip = [
        { address = '192.0.2.10', advertise = 'arp' },
        { address = '192.0.2.11', advertise = 'floating' },
        { address = '198.51.100.4/30' },
    ]
    service = [
        { name = 'web', vip = '192.0.2.10', protocol = 'tcp', ports = [80, 81], pool = 'web', stateful = false },
        { name = 'db', vip = '192.0.2.10', protocol = 'tcp', ports = 90, pool = 'db' },
        { name = 'range', vip = '198.51.100.4/30', protocol = 'tcp', ports = 95, pool = 'range' },
    ]
    pool = [
        { name = 'web', backend = [{ name = 'a', address = '192.0.2.21' }, { name = 'b', address = '192.0.2.22' }] },
        { name = 'db', mode = 'snat', backend = [{ name = 'a', address = '192.0.2.23' }] },
        { name = 'app', group = {}, backend = [{ name = 'a', address = '192.0.2.1' }, { name = 'b', address = '192.0.2.2' }] },
        { name = 'range', backend = [{ name = 'a', address = '192.0.2.26' }] },
        { name = 'unused', backend = [{ name = 'a', address = '192.0.2.27' }, { name = 'b', address = '192.0.2.28' }] },
    ]";

/// Commands, the loss that each causes on [`SITE`], and whether the command is consent to it.
const COMMANDS: &[(&str, &str, bool)] = &[
    ("set service web name=www", "", true),
    ("set service web ports='79-82'", "", true),
    ("set backend web/a state=draining", "", true),
    ("set backend web/a address=192.0.2.24", "", true),
    ("add backend web/c address=192.0.2.25", "", true),
    ("set member n3 address=192.0.2.33", "", true),
    ("set member n1 source=['192.0.2.101','192.0.2.111','192.0.2.100']", "", true),
    ("remove service web", "web stops at 192.0.2.10", true),
    ("set service web protocol=udp", "web stops at 192.0.2.10", true),
    ("set service web ports=80", "web stops at port 81", true),
    ("set service web clients=['10.0.0.0/8']", "fewer `clients`", true),
    ("set service web hash=client", "another `hash`", false),
    ("set service web pool=db", "known to work", true),
    ("set backend web/a probe.kind=tcp probe.port=82", "single backend", true),
    ("remove backend web/a", "single backend", true),
    ("remove backend web/b", "single backend", true),
    ("remove backend db/a", "no backend is left", false),
    ("set backend db/a port=91", "known to work", true),
    ("set pool web mode=gue", "known to work", true),
    ("set service web pool=unused", "known to work", true),
    ("set backend web/a state=out", "web/a are reset", true),
    ("add vip 198.51.100.5", "range stops at 198.51.100.5", true),
    ("set service range stateful=false", "no longer tracks", true),
    ("set pool web mode=snat", "the new mode", true),
    ("set pool web one_active=true", "which of its backends", true),
    ("remove pool app", "app stops its application", true),
    ("remove backend app/a", "last copy", false),
    ("remove backend app/b", "loses its instance b", true),
    ("remove vip 192.0.2.11", "floating VIP 192.0.2.11 stops", true),
    ("set vip 192.0.2.11 nodes=['n1']", "single node", true),
    ("set vip 192.0.2.11 nodes=['n2','n3']", "may leave its holder", true),
    ("set vip 192.0.2.11 probe.kind=tcp probe.port=80", "may leave its holder", true),
    ("set vip 192.0.2.10 advertise=none", "no longer advertised", true),
    ("set member n1 source=192.0.2.111", "from 192.0.2.111 end", true),
    ("set witness n9 address=192.0.2.8", "no longer votes", true),
];

fn edit(command: &str) -> ObjectEdit {
    let words: Vec<String> = command.split(' ').map(str::to_owned).collect();
    let action = match &*words[0] {
        "set" => EditAction::Set(words[3..].to_vec()),
        "add" => EditAction::Add(words[3..].to_vec()),
        _ => EditAction::Remove,
    };
    let kind: ObjectKind = serde_json::from_value(words[1].clone().into()).unwrap();
    ObjectEdit { kind, name: words[2].clone(), action }
}

struct Site {
    config: Config,
    state: ClusterState,
}

impl Site {
    /// Runs [`SITE`]. Only n1 has a copy of the standby group that is in sync.
    fn new() -> Self {
        let mut site = Self { config: redirector_config::parse("node", NODE).unwrap(), state: ClusterState::default() };
        site.apply(SITE);
        let step = Step::Claim { claim: 1, copy: CopyId(7) };
        let change = Change { revision: site.state.groups["app"].revision, step };
        site.commit(&Command::ChangeGroup { group: "app".to_owned(), node: NodeId(1), change });
        site
    }

    fn commit(&mut self, command: &Command) {
        self.state.apply(self.state.index.next(), command).unwrap();
    }

    fn parse(&self, text: &str) -> Config {
        redirector_config::merge("site", text, &self.config).unwrap()
    }

    fn apply(&mut self, text: &str) {
        self.config = self.parse(text);
        let content = ContentChange::whole(&Content::of(&self.config, text));
        self.commit(&Command::Apply(ConfigChange { expect: None, origin: Origin::default(), content }));
    }

    /// Returns a text after those of the commands that leave it valid.
    fn edited<'a>(&self, text: &str, commands: impl IntoIterator<Item = &'a str>) -> String {
        commands.into_iter().fold(text.to_owned(), |text, command| {
            let next = edit(command).apply(&text).ok();
            next.filter(|next| redirector_config::merge("site", next, &self.config).is_ok()).unwrap_or(text)
        })
    }

    fn run(&mut self, command: &str) {
        self.apply(&edit(command).apply(&self.state.config.content.text).unwrap());
    }

    fn losses(&self, text: &str) -> Vec<Loss> {
        losses(&self.config, &self.parse(text), &self.state, &BTreeSet::new())
    }

    fn roll_back(&mut self) -> Result<(), HistoryError> {
        rollback::select(&SavedConfig::of(&self.state), &self.config, None).map(|target| self.apply(&target.text))
    }

    fn fail_backend(&mut self, backend: &str) {
        let failed = FailedBackends { down: [backend.to_owned()].into(), ..FailedBackends::default() };
        self.commit(&Command::SetDownBackends([("web".to_owned(), failed)].into()));
    }

    /// Returns what clients and supervisors get from the committed state, each with the names that a command could give it.
    fn served(&self) -> BTreeMap<String, Vec<String>> {
        let mut served = BTreeMap::new();
        let first = &self.config.vips[0];
        for service in self.config.services.iter().filter(|service| service.vip != first.address || first.has_holder())
        {
            let pool = &self.state.pools[&service.pool];
            if pool.configured.0.iter().all(|(name, weight)| *weight == 0 || pool.down.contains(name)) {
                continue;
            }
            for port in service.ports.iter().flat_map(|range| range.first..=range.last) {
                for client in [[10, 0, 0, 1].into(), [11, 0, 0, 1].into()] {
                    if service.clients.is_empty() || service.clients.iter().any(|prefix| prefix.contains(client)) {
                        let names = vec![service.name.clone(), service.vip.to_string()];
                        served.insert(format!("{client} to {:?} {port}", service.protocol), names);
                    }
                }
            }
        }
        for vip in self.config.vips.iter().filter(|vip| vip.advertise == Advertise::Floating) {
            served.insert(vip.address.to_string(), vec![vip.address.to_string()]);
        }
        for (name, view) in self.state.group_views() {
            if view.hosts.keys().any(|node| view.record.in_sync.contains_key(node)) {
                served.insert(format!("data of {name}"), vec![name]);
            }
        }
        served
    }
}

fn commands() -> impl Strategy<Value = Vec<&'static str>> {
    prop::collection::vec(prop::sample::select(COMMANDS).prop_map(|(command, ..)| command), 0..3)
}

proptest! {
    #[test]
    fn accepted_change_stops_only_what_it_names_and_rollback_restores_all(
        first in commands(), second in commands(), is_old_file: bool, has_dead_backend: bool,
    ) {
        let mut site = Site::new();
        let running = site.edited(SITE, first);
        site.apply(&running);
        let when_healthy = site.served();
        if has_dead_backend && !site.config.pools[0].one_active {
            site.fail_backend("b");
        }
        let served = site.served();
        let config = site.config.clone();

        let edits: Vec<ObjectEdit> = second.iter().filter(|_| !is_old_file).map(|command| edit(command)).collect();
        let next = site.edited(if is_old_file { SITE } else { &running }, second);
        let is_accepted = Consent { force: false, edits: &edits }.check(&site.losses(&next)).is_ok();
        site.apply(&next);
        let left = site.served();
        for (what, names) in served.iter().filter(|(what, _)| is_accepted && !left.contains_key(*what)) {
            prop_assert!(edits.iter().any(|edit| names.contains(&edit.name)), "{what} has stopped");
        }

        if site.config != config {
            site.roll_back().unwrap();
            prop_assert_eq!(&site.config, &config);
            prop_assert!([served, when_healthy].contains(&site.served()), "{:?} is served", site.served());
        }
    }
}

#[test]
fn loss_needs_force_unless_the_command_names_its_object() {
    let site = Site::new();
    for &(command, loss, is_consent) in COMMANDS {
        let edits = [edit(command)];
        let losses = site.losses(&edits[0].apply(SITE).unwrap());
        let of_file = Consent::default().check(&losses).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(of_file.contains(loss) && of_file.is_empty() == loss.is_empty(), "{command}: {of_file}");
        assert_eq!(Consent { force: false, edits: &edits }.check(&losses).is_ok(), is_consent, "{command}");
        Consent { force: true, edits: &[] }.check(&losses).unwrap();
    }
}

#[test]
fn service_in_panic_mode_is_protected_and_a_dead_one_can_be_repaired() {
    let mut site = Site::new();
    let moved = site.parse(&edit("set service web pool=unused").apply(SITE).unwrap());
    assert!(losses(&site.config, &moved, &site.state, &["web".to_owned()].into()).is_empty());

    site.run("set pool web probe.kind=tcp probe.port=82");
    let strict = edit("set pool web health.panic_threshold=0").apply(&site.state.config.content.text).unwrap();
    assert!(site.losses(&strict).is_empty());
    site.commit(&Command::SetPanicMode([("web".to_owned(), 0)].into()));
    assert!(!site.losses(&strict).is_empty());
    assert!(site.losses(SITE).is_empty(), "the wrong probe can be removed");
}

#[test]
fn rollback_undoes_a_new_address_and_never_skips_a_join() {
    let mut site = Site::new();
    site.run("set backend web/a weight=2");
    let before = site.config.clone();
    site.run("set member n3 address=192.0.2.33");
    let older = rollback::select(&SavedConfig::of(&site.state), &site.config, Some(ConfigVersion::FIRST)).unwrap();
    assert!(!older.warnings.is_empty() && site.parse(&older.text).members == site.config.members);
    site.roll_back().unwrap();
    assert_eq!(site.config, before);

    site.run("add witness n8 address=192.0.2.8");
    assert!(matches!(site.roll_back(), Err(HistoryError::AddedMember(name)) if name == "n8"));
}

#[test]
fn rollback_ends_no_drain() {
    let mut site = Site::new();
    let state = |config: &Config| config.pools[0].backends[0].state;
    site.run("set backend web/b weight=2");
    let running = site.state.config.content.clone();
    let text = edit("set backend web/a state=draining").apply(&running.text).unwrap();
    let drained = Content::of(&site.parse(&text), &text);
    site.apply(&drained.parsed().after_command(running.parsed(), &site.state.resolved));
    assert!(matches!(site.roll_back(), Err(HistoryError::Drained(name)) if name == "web/a"));

    let first = rollback::select(&SavedConfig::of(&site.state), &site.config, Some(ConfigVersion::FIRST)).unwrap();
    assert!(first.warnings[0].ends_with("undrain`: web/a"), "{first:?}");
    site.apply(&first.text);
    assert_eq!((state(&site.config), site.config.pools[0].backends[1].weight), (BackendState::Draining, 1));
    site.roll_back().unwrap();
    assert_eq!((state(&site.config), site.config.pools[0].backends[1].weight), (BackendState::Draining, 2));
}

#[test]
fn pool_with_a_new_mode_keeps_no_migration_or_health_state() {
    let mut site = Site::new();
    site.fail_backend("b");
    site.run("set pool web mode=gue");
    assert!(!site.state.pools["web"].steps.is_empty(), "connections survive between two modes of DSR");
    site.run("set pool web mode=snat");
    assert!(site.state.pools["web"].steps.is_empty() && site.state.pools["web"].down.is_empty());
}

#[test]
fn edited_backend_leaves_its_connections_with_the_old_address() {
    let mut site = Site::new();
    let mut former = BTreeSet::from(["a"]);
    for (fields, name) in
        [("address=192.0.2.24", "a@192.0.2.24"), ("port=91", "a@192.0.2.24_91"), ("address=192.0.2.23 port=", "a")]
    {
        site.run(&format!("set backend db/a {fields}"));
        former.remove(name);
        let pool = &site.state.pools["db"];
        assert!(pool.configured.0.keys().eq([name]));
        assert_eq!(site.state.resolved.add_to(&site.config).pools[1].backends[0].name, name);
        assert_eq!(pool.removed_backends().map(|backend| &*backend.name).collect::<BTreeSet<_>>(), former);
        former.insert(name);
    }
}

#[test]
fn edited_backend_of_a_renamed_pool_leaves_its_connections_too() {
    let mut site = Site::new();
    site.apply(&SITE.replace("'web'", "'www'").replace("192.0.2.21", "192.0.2.24"));
    assert!(site.state.pools["www"].configured.0.keys().eq(["a@192.0.2.24", "b"]));
}

#[test]
fn unconfirmed_version_can_only_be_confirmed_or_undone() {
    let site = Site::new();
    let with = |command, seconds| Config {
        confirm_within: Duration::from_secs(seconds),
        ..site.parse(&edit(command).apply(SITE).unwrap())
    };
    let [first, other] = ["set service web ports='79-82'", "set backend web/a weight=2"];
    let unconfirmed = with(first, 60);
    let allows = |next: &Config| confirmation::check(&unconfirmed, next, Some(&site.config)).is_ok();
    assert!(allows(&with(first, 0)) && allows(&site.config) && allows(&unconfirmed));
    assert!(!allows(&with(other, 0)) && !allows(&with(other, 60)));
    assert!(losses(&unconfirmed, &site.config, &site.state, &BTreeSet::new()).is_empty());
    confirmation::check(&with(first, 0), &with(other, 0), None).unwrap();
}

#[test]
fn clock_that_goes_back_does_not_restart_the_time_for_a_confirmation() {
    let at = |wall_s: u64, uptime_s: u64, boot| Moment { at_ms: wall_s * 1000, uptime_ms: uptime_s * 1000, boot };
    // The wall clock goes back and forth in the same boot, and is right and wrong after a reboot.
    for (now, age_s) in
        [(at(1700, 400, 1), 300), (at(9000, 400, 1), 300), (at(5300, 20, 2), 300), (at(1700, 20, 2), 600)]
    {
        assert_eq!(confirmation::age(at(5000, 100, 1), now, Duration::from_secs(600)).as_secs(), age_s, "{now:?}");
    }
}
