//! Converts keepalived's notify scripts and mail alerts to the hooks of one node.

use super::instances::Group;
use super::mail::MailAlerts;
use super::scripts::{self, shell_line, shell_word};
use crate::site::{Hook, Role, Site};
use crate::statement::Statement;

const SERVICE_EVENTS: [&str; 2] = ["service-up", "service-down"];
const BACKEND_EVENTS: [&str; 2] = ["backend-up", "backend-down"];
const VIP_EVENTS: [&str; 3] = ["vip-active", "vip-standby", "vip-fault"];
/// For each of the [`VIP_EVENTS`], the keyword of keepalived's script, and its name for the state.
const VRRP_STATES: [(&str, &str); 3] =
    [("notify_master", "MASTER"), ("notify_backup", "BACKUP"), ("notify_fault", "FAULT")];

/// Collects the hooks of one node.
pub(crate) struct Hooks<'a> {
    node: &'a Statement,
    hooks: Vec<Hook>,
    mail: MailAlerts<'a>,
}

impl<'a> Hooks<'a> {
    pub(crate) fn new(node: &'a Statement) -> Self {
        Self { node, hooks: Vec::new(), mail: MailAlerts::new(node) }
    }

    /// Adds the scripts and mail alerts of a `virtual_server`.
    pub(crate) fn add_virtual_server(&mut self, block: &'a Statement, service: &str) {
        let scripts = ["quorum_up", "quorum_down"].map(|keyword| self.script(block, keyword, &[]));
        self.add_hook(SERVICE_EVENTS, service, scripts.map(Vec::from_iter));

        let is_on_by_default = self.mail.global_switch("smtp_alert_checker").unwrap_or(false);
        self.mail.add(block, &SERVICE_EVENTS, is_on_by_default);
    }

    /// Adds the scripts and mail alerts of a `real_server`.
    pub(crate) fn add_real_server(&mut self, block: &'a Statement, backend: &str) {
        let scripts = ["notify_up", "notify_down"].map(|keyword| self.script(block, keyword, &[]));
        self.add_hook(BACKEND_EVENTS, backend, scripts.map(Vec::from_iter));

        // Only for real servers does keepalived send mail without any `smtp_alert`.
        let is_on_by_default = self.mail.global_switch("smtp_alert_checker").unwrap_or(true);
        self.mail.add(block, &BACKEND_EVENTS, is_on_by_default);
    }

    /// Adds the scripts and mail alerts of a VRRP group. They follow its floating VIP, or else its first one.
    pub(crate) fn add_group(&mut self, site: &Site, group: &Group<'a>) {
        let vips = group.addresses.iter().filter_map(|own| site.vip(own.address));
        let Some(vip) = vips.min_by_key(|vip| !matches!(vip.role, Role::Floating { .. })) else { return };
        let is_on_by_default = self.mail.global_switch("smtp_alert_vrrp").unwrap_or(false);

        for block in group.blocks() {
            let scripts = VRRP_STATES.map(|(keyword, state)| {
                self.script(block, keyword, &[]).into_iter().chain(self.notify_script(block, group, state)).collect()
            });
            self.add_hook(VIP_EVENTS, &vip.address.to_string(), scripts);
            self.mail.add(block, &VIP_EVENTS, is_on_by_default);
        }
    }

    /// Returns all hooks, including the one that sends mail.
    pub(crate) fn finish(mut self) -> Vec<Hook> {
        self.hooks.extend(self.mail.into_hook());
        self.hooks
    }

    /// Returns the generic `notify` script, with the arguments that keepalived passes on a transition to `state`.
    fn notify_script(&self, block: &Statement, group: &Group<'_>, state: &str) -> Option<String> {
        let (kind, priority) = match (block.word(0), block.all("priority").last()) {
            ("vrrp_instance", Some(own)) => ("INSTANCE", own.word(1).to_owned()),
            ("vrrp_instance", None) => ("INSTANCE", group.priority().to_string()),
            _ => ("GROUP", "0".to_owned()),
        };
        self.script(block, "notify", &[kind, block.word(1), state, &priority])
    }

    /// Returns the script of a keyword as a shell command. keepalived uses the first of several.
    fn script(&self, block: &Statement, keyword: &str, arguments: &[&str]) -> Option<String> {
        let lines = block.all(keyword);
        let (line, duplicates) = lines.split_first()?;
        duplicates.iter().for_each(|line| line.mark_unneeded("keepalived runs only the first one"));
        let mut command = scripts::script(line)?;
        command.extend(arguments.iter().map(|argument| (*argument).to_owned()));
        line.mark_changed("it runs in a [[hook]], which ends the processes that it leaves behind");
        let user = line.words.get(2).cloned().or_else(|| scripts::default_user(self.node));
        if user.is_none() {
            line.mark_changed("it runs as root, even if the host has the user keepalived_script");
        }
        Some(as_user(user.as_deref(), line.words.get(3), &command))
    }

    /// Adds one hook for all events of a subject, so that their scripts run in the order of the events.
    fn add_hook<const N: usize>(&mut self, all: [&'static str; N], subject: &str, scripts: [Vec<String>; N]) {
        let mut events = Vec::new();
        let mut cases = String::new();
        for (event, commands) in all.into_iter().zip(scripts) {
            if !commands.is_empty() {
                events.push(event);
                cases += &format!("{event}@{subject}) {};; ", commands.join("; "));
            }
        }
        if !events.is_empty() {
            // keepalived ignores the exit status. A hook that fails would run again and again.
            let script = format!("case $REDIRECTOR_EVENT@$REDIRECTOR_SUBJECT in {cases}esac </dev/null; true");
            self.hooks.push(Hook { name: "notify", events, script });
        }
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
