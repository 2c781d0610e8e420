//! Converts notify scripts and mail to the hooks of one node.

use super::instances::Group;
use super::scripts::{self, shell_word};
use super::site::{DEFAULT_INTERFACE, Hook, LocalCheck, Probe, ProbeRequest, Role, Site, Vip};
use super::statement::{Fate, Statement};

const MAIL: &str =
    "notification_email|notification_email_from|smtp_server|smtp_connect_timeout|smtp_helo_name|no_email_faults";
const ALERT: &str = "smtp_alert|smtp_alert_vrrp|smtp_alert_checker";

/// The hooks of one node.
pub(super) struct Hooks<'a> {
    node: &'a Statement,
    hooks: Vec<Hook>,
    /// The events for which keepalived sends mail.
    mail_events: Vec<&'static str>,
    /// The `smtp_alert` lines outside of `global_defs`.
    alerts: Vec<&'a Statement>,
}

impl<'a> Hooks<'a> {
    pub(super) fn new(node: &'a Statement) -> Self {
        Self { node, hooks: Vec::new(), mail_events: Vec::new(), alerts: Vec::new() }
    }

    pub(super) fn add_virtual_server(&mut self, block: &'a Statement, service: &str) {
        let scripts = ["quorum_up", "quorum_down"].map(|keyword| self.script(block, keyword, ""));
        self.add(["service-up", "service-down"], service, scripts.map(Vec::from_iter));
        self.add_mail(block, ["service-up", "service-down"], self.default_alert("checker").unwrap_or(false));
    }

    pub(super) fn add_real_server(&mut self, block: &'a Statement, backend: &str) {
        let scripts = ["notify_up", "notify_down"].map(|keyword| self.script(block, keyword, ""));
        self.add(["backend-up", "backend-down"], backend, scripts.map(Vec::from_iter));
        self.add_mail(block, ["backend-up", "backend-down"], self.default_alert("checker").unwrap_or(true));
    }

    /// Adds the scripts of a VRRP group. They follow its floating VIP, or else its first one.
    pub(super) fn add_group(&mut self, site: &Site, group: &Group<'a>) {
        let vips = group.addresses.iter().filter_map(|own| site.vips.iter().find(|vip| vip.address == own.address));
        let Some(vip) = vips.min_by_key(|vip| !matches!(vip.role, Role::Floating { .. })) else { return };
        let is_healthy = health_test(site, vip, group.id);
        for block in group.blocks() {
            let kind = if block.word(0) == "vrrp_instance" { "INSTANCE" } else { "GROUP" };
            let arguments = |state| format!(" {kind} {} {state} {}", shell_word(block.word(1)), group.priority());
            let notify =
                |state| block.all("notify").first().and_then(|_| self.script(block, "notify", &arguments(state)));
            let acquired = [self.script(block, "notify_master", ""), notify("MASTER")];
            let released = [self.release_script(block, &is_healthy), notify("BACKUP")];
            let scripts = [acquired, released].map(|scripts| scripts.into_iter().flatten().collect());
            self.add(["vip-acquired", "vip-released"], &vip.address.to_string(), scripts);
            self.add_mail(block, ["vip-acquired", "vip-released"], self.default_alert("vrrp").unwrap_or(false));
        }
    }

    /// Returns the command for a released VIP. The event does not tell a fault from another cause, so it checks again.
    fn release_script(&self, block: &Statement, is_healthy: &str) -> Option<String> {
        let [backup, fault] = ["notify_backup", "notify_fault"].map(|keyword| self.script(block, keyword, ""));
        let Some(fault) = fault else { return backup };
        Some(format!("if {is_healthy}; then {}; else {fault}; fi", backup.as_deref().unwrap_or(":")))
    }

    /// Returns the script of a keyword as a command for the shell. keepalived uses the first of several.
    fn script(&self, block: &Statement, keyword: &str, arguments: &str) -> Option<String> {
        let lines = block.all(keyword);
        let (line, further) = lines.split_first()?;
        further.iter().for_each(|line| line.mark(Fate::Unneeded, "keepalived runs only the first one"));
        let script = scripts::script(line)? + arguments;
        if !arguments.is_empty() {
            line.mark(Fate::Changed, "it gets the state BACKUP also after a fault");
        }
        line.mark(Fate::Changed, "it runs in a [[hook]], which ends the processes that it leaves behind");
        let user = line.words.get(2).cloned().or_else(|| scripts::default_user(self.node));
        Some(as_user(user.as_deref(), &scripts::command(&script)))
    }

    /// Adds one hook for both events of a subject, so that their scripts keep their order.
    fn add(&mut self, events: [&'static str; 2], subject: &str, scripts: [Vec<String>; 2]) {
        let mut on = Vec::new();
        let mut cases = String::new();
        for (event, scripts) in events.into_iter().zip(scripts).filter(|(_, scripts)| !scripts.is_empty()) {
            on.push(event);
            cases += &format!("{event}@{subject}) {};; ", scripts.join("; "));
        }
        if !on.is_empty() {
            let script = format!("case $REDIRECTOR_EVENT@$REDIRECTOR_SUBJECT in {cases}esac");
            self.hooks.push(Hook { name: "notify", events: on, script });
        }
    }

    /// Returns the last statement of `global_defs` with such a keyword.
    fn global(&self, keywords: &str) -> Option<&'a Statement> {
        self.node.all("global_defs").into_iter().flat_map(|globals| globals.all(keywords)).next_back()
    }

    fn default_alert(&self, kind: &str) -> Option<bool> {
        self.global(&format!("smtp_alert_{kind}")).or_else(|| self.global("smtp_alert")).map(Statement::is_on)
    }

    fn add_mail(&mut self, block: &'a Statement, events: [&'static str; 2], default: bool) {
        let alerts = block.all("smtp_alert");
        if alerts.last().copied().map_or(default, Statement::is_on) && !self.mail_events.contains(&events[0]) {
            self.mail_events.extend(events);
        }
        self.alerts.extend(alerts);
    }

    /// Returns all hooks, with the one that sends mail.
    pub(super) fn finish(mut self) -> Vec<Hook> {
        let script = self.mail_script();
        let globals = self.node.all("global_defs");
        let lines = globals.iter().flat_map(|globals| [globals.all(MAIL), globals.all(ALERT)].concat());
        for line in lines.chain(self.alerts.iter().copied()) {
            match (&script, line.word(0)) {
                (None, _) => line.mark_all_unneeded("no mail is sent: that needs a server, a recipient and smtp_alert"),
                (Some(_), "smtp_helo_name" | "no_email_faults") => {
                    line.mark(Fate::Lost, "the hook for mail lacks this")
                }
                (Some(_), _) => line.mark_used(),
            }
        }
        self.hooks.extend(script.map(|script| Hook { name: "mail", events: self.mail_events, script }));
        self.hooks
    }

    fn mail_script(&self) -> Option<String> {
        let server = self.global("smtp_server")?;
        let recipients = &self.global("notification_email")?.block;
        if self.mail_events.is_empty() || recipients.is_empty() {
            return None;
        }
        server.mark(Fate::Changed, "a [[hook]] sends the mail with curl, and names the event in the subject");
        let host = if server.word(1).contains(':') { format!("[{}]", server.word(1)) } else { server.word(1).into() };
        let url = format!("smtp://{host}:{}", server.words.get(2).map_or("25", String::as_str));
        let from = self.global("notification_email_from").map_or("redirector@localhost", |line| line.word(1));
        let timeout = self.global("smtp_connect_timeout").and_then(Statement::argument).unwrap_or(30u32);
        let mut curl =
            format!("curl -sS -T - --connect-timeout {timeout} {} --mail-from {}", shell_word(&url), shell_word(from));
        for recipient in recipients {
            recipient.mark_used();
            curl.extend(recipient.words.iter().map(|address| format!(" --mail-rcpt {}", shell_word(address))));
        }
        Some(format!(
            "[ $REDIRECTOR_IS_REPEAT = true ] || printf 'From: %s\\r\\nSubject: %s: %s %s\\r\\n\\r\\n' {} \
             $REDIRECTOR_NODE $REDIRECTOR_EVENT $REDIRECTOR_SUBJECT | {curl}",
            shell_word(from)
        ))
    }
}

/// Returns a command for the shell that fails if keepalived would be in the state FAULT.
fn health_test(site: &Site, vip: &Vip, node: usize) -> String {
    let carrier = scripts::carrier_test(site.local_name(node, vip.interface.as_deref().unwrap_or(DEFAULT_INTERFACE)));
    match &vip.role {
        Role::Floating {
            check: Some(LocalCheck { probe: Probe { request: ProbeRequest::Command(command), .. }, is_weighted: false }),
            ..
        } => {
            format!("{carrier} && {}", as_user(site.check_user.as_deref(), command))
        }
        _ => carrier,
    }
}

/// Returns a command for the shell. Hooks run as root, and a script must not gain rights.
fn as_user(user: Option<&str>, command: &[String]) -> String {
    let command = command.iter().map(|word| shell_word(word)).collect::<Vec<_>>().join(" ");
    match user {
        None | Some("root") => command,
        Some(user) => format!("runuser -u {} -- {command}", shell_word(user)),
    }
}
