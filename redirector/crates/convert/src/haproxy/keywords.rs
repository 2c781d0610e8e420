//! What the report says about the lines and options of HAProxy that the converter does not read.

use crate::notes::{Dialect, Keywords, look_up};
use crate::statement::Outcome::{Changed, Lost, Unneeded};
use crate::statement::{Outcome, Statement};

pub(super) const DIALECT: Dialect = Dialect { explain, quote };

/// `first:second` stands for a line with these two words, and has priority over `first`.
const KEYWORDS: Keywords = &[
    (
        Lost,
        "log log-format* log-tag log-steps error-log-format option:tcplog option:httplog option:httpslog",
        "there is no log line for each connection; `redirector get flows` shows the open ones",
    ),
    (
        Lost,
        "send-proxy* proxy-v2-options set-proxy-v2-tlv-fmt* check-send-proxy",
        "no PROXY header is sent: the server must stop expecting one, and sees a source address as its client",
    ),
    (
        Lost,
        "option:forwardfor option:forwarded option:originalto http-send-name-header unique-id-*",
        "no HTTP header is added; the server sees a source address as its client",
    ),
    (Lost, "source usesrc", "servers see the `source` of a member; with mode = \"nat\", they see the client"),
    (Lost, "tcp-request tcp-response acl", "of these rules, only a frontend's list of allowed `src` is carried over"),
    (Lost, "stick stick-table persist", "there is no stick table"),
    (Lost, "rate-limit", "set `new_flows_per_second` in [limits], which applies to each service"),
    (Lost, "maxconn", "only a backend has a limit, its `max_connections`"),
    (Lost, "minconn fullconn", "the limit of a backend does not follow the load"),
    (Lost, "http-check tcp-check", "no probe that is carried over has this rule"),
    (Lost, "http-check:disable-on-404", "a backend that responds with 404 is down, instead of draining"),
    (Lost, "external-check", "write a `command` probe"),
    (Lost, "agent-*", "let the server's tools run `redirector set backend`"),
    (Lost, "track", "the server gets only L4 checks: copy the probe of the other pool"),
    (Lost, "on-marked-up", "open connections stay on a backup when another server returns"),
    (Lost, "crt", "a probe has no client certificate"),
    (Lost, "monitor-uri monitor monitor-net", "such requests go to the servers; the agent has metrics and an API"),
    (Lost, "mailers email-alert", "send mail from a [[hook]] on backend-down"),
    (Lost, "interface namespace", "a service gets the packets of each [[interface]]"),
    (Lost, "server server-template", "`default_backend` sends the connections elsewhere"),
    (Lost, "program", "move it to a systemd unit"),
    (
        Lost,
        "http-request http-response http-after-response redirect redir compression filter cache userlist fcgi-app",
        "Redirector does not read HTTP",
    ),
    (Changed, "timeout:queue maxqueue", "there is no queue: clients of a full pool retransmit until their own timeout"),
    (Changed, "fastinter downinter", "a check has one interval"),
    (
        Changed,
        "option:tcpka option:clitcpka option:srvtcpka clitcpka-* srvtcpka-*",
        "only the two ends send keepalives",
    ),
    (Changed, "resolve-* init-addr hold", "one node resolves each name again when its TTL expires"),
    (
        Unneeded,
        "retries retry-on redispatch option:redispatch timeout:connect contimeout",
        "a connection that a backend refuses or does not answer goes to another one",
    ),
    (Unneeded, "observe error-limit on-error", "the passive check is on by default"),
    (Unneeded, "stats option:socket-stats option:contstats", "the agent has a console and Prometheus metrics"),
    (Unneeded, "option:log-health-checks", "the agent logs each change of a backend's health"),
    (Unneeded, "hash-type hash-balance-factor", "the hash is consistent"),
    (Unneeded, "cookie", "Redirector sets no cookie"),
    (
        Unneeded,
        "errorfile* errorloc* http-error http-errors http-reuse capture declare option:http-* option:httpclose \
         option:forceclose option:prefer-last-server option:accept-* option:abortonclose timeout:http-* timeout:tarpit \
         pool-* alpn proto sni",
        "the servers speak HTTP and TLS with the clients themselves",
    ),
    (
        Unneeded,
        "description id guid name backlog bind-process process thread shards nice mss tfo defer-accept transparent v4v6 \
         tcp-ut ring log-forward log-profile traces crt-store acme load-server-state-from-file server-state-file-name \
         option:dontlog* option:log* option:splice-* option:tcp-smart-* option:nolinger option:independent-streams \
         timeout:client-fin timeout:server-fin timeout:retry timeout:resolve resolve_retries accepted_payload_size \
         parse-resolv-conf http-check:comment tcp-check:comment http-check:send-state tcp-request:inspect-delay \
         no no-* .diag .notice .warning .alert",
        "it concerns only how HAProxy works",
    ),
    // The converter reads these where they have an effect.
    (
        Unneeded,
        "mode balance default_backend use_backend disabled enabled option:allbackups option:httpchk option:smtpchk \
         option:ssl-hello-chk option:tcp-check option:mysql-check option:pgsql-check option:redis-check \
         option:ldap-check option:external-check timeout:check timeout:client timeout:server timeout:tunnel clitimeout \
         srvtimeout backup weight slowstart on-marked-down resolvers ssl check addr port check-ssl check-sni verifyhost \
         ca-file verify inter rise fall v6only",
        "another line replaces it, or nothing that is carried over depends on it",
    ),
];

fn explain(statement: &Statement) -> Option<(Outcome, &'static str)> {
    let both = format!("{}:{}", statement.word(0), statement.word(1));
    look_up(KEYWORDS, &both).or_else(|| look_up(KEYWORDS, statement.word(0)))
}

/// Returns the first words of a line. Later ones may be passwords, as in `stats auth` and `tcp-check send`.
fn quote(statement: &Statement) -> String {
    let count = match statement.word(0) {
        "server-template" => 4,
        "server" | "timeout" | "tcp-request" | "stick" | "no" => 3,
        "defaults" | "frontend" | "backend" | "listen" | "bind" | "option" | "nameserver" => 2,
        _ if explain(statement).is_some() => 2,
        _ => 1,
    };
    let shown = statement.words[..count.min(statement.words.len())].join(" ");
    if statement.words.len() > count { shown + " ..." } else { shown }
}
