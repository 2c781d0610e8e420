//! Converts keepalived's mail alerts to a hook that sends the mail with curl.

use super::scripts::shell_word;
use crate::site::Hook;
use crate::statement::Statement;

/// The keywords of `global_defs` that say how mail is sent.
const DELIVERY_KEYWORDS: &str =
    "notification_email|notification_email_from|smtp_server|smtp_connect_timeout|smtp_helo_name|no_email_faults";

/// The keywords of `global_defs` that turn alerts on or off.
const SWITCH_KEYWORDS: &str = "smtp_alert|smtp_alert_vrrp|smtp_alert_checker";

/// Collects the mail alerts of one node.
pub(crate) struct MailAlerts<'a> {
    node: &'a Statement,
    /// The events for which keepalived sends mail.
    events: Vec<&'static str>,
    /// The `smtp_alert` lines outside of `global_defs`.
    switches: Vec<&'a Statement>,
}

impl<'a> MailAlerts<'a> {
    pub(crate) fn new(node: &'a Statement) -> Self {
        Self { node, events: Vec::new(), switches: Vec::new() }
    }

    /// Returns the value of a switch in `global_defs`, or else that of the general `smtp_alert`.
    pub(crate) fn global_switch(&self, keyword: &str) -> Option<bool> {
        self.global(keyword).or_else(|| self.global("smtp_alert")).map(Statement::is_on)
    }

    /// Subscribes to the events of a subject if alerts are on for this block. Its own `smtp_alert` overrides the default.
    pub(crate) fn add(&mut self, block: &'a Statement, events: &[&'static str], is_on_by_default: bool) {
        let switches = block.all("smtp_alert");
        let is_on = switches.last().copied().map_or(is_on_by_default, Statement::is_on);
        if is_on && !self.events.contains(&events[0]) {
            self.events.extend(events);
        }
        self.switches.extend(switches);
    }

    /// Returns the hook, unless keepalived sends no mail. Marks all statements about mail.
    pub(crate) fn into_hook(self) -> Option<Hook> {
        let script = self.script();

        let mut lines = Vec::new();
        for globals in self.node.all("global_defs") {
            lines.extend(globals.all(DELIVERY_KEYWORDS));
            lines.extend(globals.all(SWITCH_KEYWORDS));
        }
        lines.extend(self.switches);
        for line in lines {
            if script.is_none() {
                line.mark_all_unneeded("no mail is sent: that needs a server, a recipient and smtp_alert");
            } else if matches!(line.word(0), "smtp_helo_name" | "no_email_faults") {
                line.mark_lost("the hook for mail lacks this");
            } else {
                line.mark_used();
            }
        }
        Some(Hook { name: "mail", events: self.events, script: script? })
    }

    /// Returns the last statement of `global_defs` with this keyword.
    fn global(&self, keyword: &str) -> Option<&'a Statement> {
        self.node.all("global_defs").into_iter().flat_map(|globals| globals.all(keyword)).next_back()
    }

    /// Returns the shell command that sends one mail for an event.
    fn script(&self) -> Option<String> {
        let server = self.global("smtp_server")?;
        let recipients = &self.global("notification_email")?.block;
        if self.events.is_empty() || recipients.is_empty() {
            return None;
        }
        server.mark_changed("a [[hook]] sends the mail with curl, and names the event in the subject");

        let host = if server.word(1).contains(':') { format!("[{}]", server.word(1)) } else { server.word(1).into() };
        let url = format!("smtp://{host}:{}", server.words.get(2).map_or("25", String::as_str));
        let from = self.global("notification_email_from").map(|line| shell_word(line.word(1)));
        let from = from.as_deref().unwrap_or("root@$(uname -n)");
        let timeout = self.global("smtp_connect_timeout").and_then(Statement::argument).unwrap_or(30u32);
        let mut curl = format!("curl -sS -T - --connect-timeout {timeout} {} --mail-from {from}", shell_word(&url));
        for recipient in recipients {
            recipient.mark_used();
            curl.extend(recipient.words.iter().map(|address| format!(" --mail-rcpt {}", shell_word(address))));
        }

        // A repeated event is no new transition, so it gets no mail.
        Some(format!(
            "[ $REDIRECTOR_IS_REPEAT = true ] || printf 'From: %s\\r\\nSubject: %s: %s %s\\r\\n\\r\\n' {from} \
             $REDIRECTOR_NODE $REDIRECTOR_EVENT $REDIRECTOR_SUBJECT | {curl}"
        ))
    }
}
