//! Converts keepalived's notify scripts and mail alerts to the hooks of one node.

use super::instances::Group;
use super::mail::MailAlerts;
use super::scripts::{self, shell_line, shell_word};
use super::site::{DEFAULT_INTERFACE, EventPair, Hook, LocalCheck, Probe, ProbeRequest, Role, Site, Vip};
use super::statement::Statement;

const SERVICE_EVENTS: EventPair = EventPair { up: "service-up", down: "service-down" };
const BACKEND_EVENTS: EventPair = EventPair { up: "backend-up", down: "backend-down" };
const VIP_EVENTS: EventPair = EventPair { up: "vip-acquired", down: "vip-released" };

/// Collects the hooks of one node.
pub(super) struct Hooks<'a> {
    node: &'a Statement,
    hooks: Vec<Hook>,
    mail: MailAlerts<'a>,
}

impl<'a> Hooks<'a> {
    pub(super) fn new(node: &'a Statement) -> Self {
        Self { node, hooks: Vec::new(), mail: MailAlerts::new(node) }
    }

    /// Adds the scripts and mail alerts of a `virtual_server`.
    pub(super) fn add_virtual_server(&mut self, block: &'a Statement, service: &str) {
        let on_up = self.script(block, "quorum_up", &[]);
        let on_down = self.script(block, "quorum_down", &[]);
        self.add_hook(SERVICE_EVENTS, service, on_up.as_slice(), on_down.as_slice());

        let is_on_by_default = self.mail.global_switch("smtp_alert_checker").unwrap_or(false);
        self.mail.add(block, SERVICE_EVENTS, is_on_by_default);
    }

    /// Adds the scripts and mail alerts of a `real_server`.
    pub(super) fn add_real_server(&mut self, block: &'a Statement, backend: &str) {
        let on_up = self.script(block, "notify_up", &[]);
        let on_down = self.script(block, "notify_down", &[]);
        self.add_hook(BACKEND_EVENTS, backend, on_up.as_slice(), on_down.as_slice());

        // Only for real servers does keepalived send mail without any `smtp_alert`.
        let is_on_by_default = self.mail.global_switch("smtp_alert_checker").unwrap_or(true);
        self.mail.add(block, BACKEND_EVENTS, is_on_by_default);
    }

    /// Adds the scripts and mail alerts of a VRRP group. They follow its floating VIP, or else its first one.
    pub(super) fn add_group(&mut self, site: &Site, group: &Group<'a>) {
        let vips = group.addresses.iter().filter_map(|own| site.vip(own.address));
        let Some(vip) = vips.min_by_key(|vip| !matches!(vip.role, Role::Floating { .. })) else { return };
        let health_test = health_test(site, vip, group.id);
        let is_on_by_default = self.mail.global_switch("smtp_alert_vrrp").unwrap_or(false);

        for block in group.blocks() {
            let mut on_acquired = Vec::new();
            on_acquired.extend(self.script(block, "notify_master", &[]));
            on_acquired.extend(self.notify_script(block, group, "MASTER"));

            let mut on_released = Vec::new();
            on_released.extend(self.release_script(block, &health_test));
            on_released.extend(self.notify_script(block, group, "BACKUP"));

            self.add_hook(VIP_EVENTS, &vip.address.to_string(), &on_acquired, &on_released);
            self.mail.add(block, VIP_EVENTS, is_on_by_default);
        }
    }

    /// Returns all hooks, including the one that sends mail.
    pub(super) fn finish(mut self) -> Vec<Hook> {
        self.hooks.extend(self.mail.into_hook());
        self.hooks
    }

    /// Returns the generic `notify` script, with the arguments that keepalived passes on a transition to `state`.
    fn notify_script(&self, block: &Statement, group: &Group<'_>, state: &str) -> Option<String> {
        let (kind, priority) =
            if block.word(0) == "vrrp_instance" { ("INSTANCE", group.priority()) } else { ("GROUP", 0) };
        self.script(block, "notify", &[kind, block.word(1), state, &priority.to_string()])
    }

    /// Returns the command for a released VIP. keepalived has one script for BACKUP and one for FAULT, but there is
    /// only one event, so the command runs `health_test` to choose between them.
    fn release_script(&self, block: &Statement, health_test: &str) -> Option<String> {
        let backup = self.script(block, "notify_backup", &[]);
        let Some(fault) = self.script(block, "notify_fault", &[]) else { return backup };
        Some(format!("if {health_test}; then {}; else {fault}; fi", backup.as_deref().unwrap_or(":")))
    }

    /// Returns the script of a keyword as a shell command. keepalived uses the first of several.
    fn script(&self, block: &Statement, keyword: &str, arguments: &[&str]) -> Option<String> {
        let lines = block.all(keyword);
        let (line, duplicates) = lines.split_first()?;
        duplicates.iter().for_each(|line| line.mark_unneeded("keepalived runs only the first one"));
        let mut command = scripts::script(line)?;
        command.extend(arguments.iter().map(|argument| (*argument).to_owned()));
        if !arguments.is_empty() {
            line.mark_changed("it gets the state BACKUP also after a fault");
        }
        line.mark_changed("it runs in a [[hook]], which ends the processes that it leaves behind");
        let user = line.words.get(2).cloned().or_else(|| scripts::default_user(self.node));
        if user.is_none() {
            line.mark_changed("it runs as root, even if the host has the user keepalived_script");
        }
        Some(as_user(user.as_deref(), line.words.get(3), &command))
    }

    /// Adds one hook for both events of a subject, so that their scripts run in the order of the events.
    fn add_hook(&mut self, pair: EventPair, subject: &str, on_up: &[String], on_down: &[String]) {
        let mut events = Vec::new();
        let mut cases = String::new();
        for (event, commands) in [(pair.up, on_up), (pair.down, on_down)] {
            if !commands.is_empty() {
                events.push(event);
                cases += &format!("{event}@{subject}) {};; ", commands.join("; "));
            }
        }
        if !events.is_empty() {
            let script = format!("case $REDIRECTOR_EVENT@$REDIRECTOR_SUBJECT in {cases}esac </dev/null");
            self.hooks.push(Hook { name: "notify", events, script });
        }
    }
}

/// Returns a shell command that fails if keepalived would be in the state FAULT.
fn health_test(site: &Site, vip: &Vip, node: usize) -> String {
    let interface = site.local_name(node, vip.interface.as_deref().unwrap_or(DEFAULT_INTERFACE));
    let carrier = shell_line(&scripts::carrier_test(interface));
    match &vip.role {
        Role::Floating {
            check: Some(LocalCheck { probe: Probe { request: ProbeRequest::Command(command), .. }, is_weighted: false }),
            ..
        } => {
            format!("{carrier} && {}", as_user(site.check_user.as_deref(), None, command))
        }
        _ => carrier,
    }
}

/// Returns a shell command that runs as `user`. Hooks run as root, and a converted script must not gain privileges.
fn as_user(user: Option<&str>, group: Option<&String>, command: &[String]) -> String {
    let command = shell_line(command);
    let user = shell_word(user.unwrap_or("root"));
    let group = match group {
        Some(group) => shell_word(group),
        None if user == "root" => return command,
        None => format!("\"$(id -g {user})\""),
    };
    // `runuser` and `su` would wait for the script, with its words in their command line for `pgrep -f` to find.
    format!("setpriv --reuid {user} --regid {group} --clear-groups {command}")
}
