//! `status`: the whole cluster on one screen, then each problem with its cause and the next command.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::builder::styling::{AnsiColor, Style};
use redirector_agent::logging::wants_colour;
use redirector_dataplane::program::load;
use redirector_policy::state::DrillResult;
use redirector_status::problem::PROBLEMS_PER_KIND;

use super::output::{LINE_MAX, Output, duration, labelled, time_in_seconds, wrap};
use super::target::{NodeArgs, Target, require_capabilities};
use super::upgrade;
use crate::advice;
use crate::api::ClientError;
use crate::api::view::{
    self, Canary, CanarySide, ClusterHealth, ClusterProblem, GroupStatus, InstanceStatus, LastDrill, ProblemKind,
    StateCount, StatusReport, Summary, Verdict,
};

/// Exit status if there are problems, but no service is down.
const DEGRADED: u8 = 4;

/// Exit status if a service is down.
const DOWN: u8 = 5;

/// Lines of a small terminal, without those for the verdict and the prompt.
const SCREEN_LINES: usize = 22;

/// After this time, an agent counts as stuck. The API may wait 2 s for peers, and 1 s for each part of its own state.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Width of the labels of the first lines.
const LABEL_WIDTH: usize = 10;

/// Most lines about standby groups, and about canaries.
const LINES_PER_LABEL: usize = 3;

/// States that are shown in green. Their objects are named only if there is room.
const USUAL_STATES: [&str; 7] = ["up", "alive", "active", "standby", "held", "routed", "reached"];

const GOOD: Style = AnsiColor::Green.on_default();
const UNUSUAL: Style = AnsiColor::Yellow.on_default();
const BAD: Style = AnsiColor::Red.on_default().bold();

#[derive(Debug, clap::Args)]
pub(super) struct Status {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

impl Status {
    pub(super) fn run(self) -> Result<()> {
        let summary = read(self.node)?;
        let screen = Screen { has_colour: wants_colour(&io::stdout()), is_wide: self.output.is_wide() };
        self.output.one(&StatusReport::from(summary.clone()), || screen.text(&summary))?;
        let verdict = summary.verdict();
        if verdict.state == ClusterHealth::Well { Ok(()) } else { Err(NotWell(verdict).into()) }
    }
}

/// The cluster has problems.
#[derive(Debug, thiserror::Error)]
#[error("{}. See troubleshooting.md", .0.headline)]
pub(super) struct NotWell(Verdict);

impl NotWell {
    pub(super) fn exit_code(&self) -> ExitCode {
        match self.0.state {
            ClusterHealth::Well => ExitCode::SUCCESS,
            ClusterHealth::Degraded => ExitCode::from(DEGRADED),
            ClusterHealth::Down => ExitCode::from(DOWN),
            ClusterHealth::Unknown => ExitCode::FAILURE,
        }
    }
}

/// Asks the agent. If it does not respond, root reads the maps.
fn read(node: NodeArgs) -> Result<Summary> {
    match node.client()?.within(RESPONSE_TIMEOUT).get("/v1/status") {
        Err(ClientError::NoAgent(..) | ClientError::NoResponse(_)) if require_capabilities().is_ok() => {}
        response => return Ok(response?),
    }
    let settings = node.agent()?.settings;
    if load::directory(&settings.pin_dir).exists() {
        return Ok(view::summary(&Target::from(node))?);
    }
    if node.config().is_ok_and(|config| config.is_witness()) {
        bail!("the witness does not respond: run `systemctl restart redirector-witness`");
    }
    let cause = "no agent runs and no data plane is loaded, so this node forwards nothing";
    let start = advice::adapt("systemctl start redirector");
    let problem = ClusterProblem::on_node(ProblemKind::DataPlaneMissing, &settings.name, cause, &start);
    Ok(Summary { node: settings.name, problems: vec![problem], ..Summary::default() })
}

/// How a summary is printed.
#[derive(Clone, Copy)]
struct Screen {
    has_colour: bool,
    /// Whether all problems are printed, also if they need more than a screen.
    is_wide: bool,
}

impl Screen {
    fn paint(self, style: Style, text: &str) -> String {
        if self.has_colour { format!("{style}{text}{style:#}") } else { text.to_owned() }
    }

    fn text(self, summary: &Summary) -> String {
        let verdict = summary.verdict();
        let mut text = format!("{:LABEL_WIDTH$}{}\n", "cluster", cluster(summary, &verdict));
        let Summary { services, vips, nodes, backends, problems, .. } = summary;
        for (label, counts) in [("services", services), ("VIPs", vips), ("nodes", nodes), ("backends", backends)] {
            text += &format!("{label:LABEL_WIDTH$}{}\n", self.counts(counts));
        }
        text += &self.first_lines("group", summary.groups.iter().map(group_line), "groups");
        if let Some(line) = upgrade::status_line(&summary.upgrade) {
            text += &labelled("upgrade", LABEL_WIDTH, &line);
        }
        let extras = self.first_lines("canary", summary.canaries.iter().map(canary_line), "services")
            + &summary.last_drill.as_ref().map(drill).unwrap_or_default();
        if verdict.state == ClusterHealth::Well {
            return format!("{text}{extras}\n{}\n", self.paint(GOOD, &verdict.headline));
        }
        let room = SCREEN_LINES.saturating_sub(text.lines().count());
        let all_problems: String = problems.chunks(1).map(|one| self.block(one)).collect();
        // Problems need the screen more than canaries and the last drill do.
        text + &match all_problems.lines().count() {
            lines if self.is_wide || lines + extras.lines().count() <= room => extras + &all_problems,
            lines if lines <= room => all_problems,
            _ => self.by_kind(problems, room),
        }
    }

    /// Formats the first of some lines, and refers to `redirector get {view}` for the others.
    fn first_lines(self, label: &str, lines: impl Iterator<Item = String>, view: &str) -> String {
        let mut lines: Vec<String> = lines.collect();
        if !self.is_wide && lines.len() > LINES_PER_LABEL {
            let omitted = lines.split_off(LINES_PER_LABEL - 1).len();
            lines.push(format!("{omitted} more: see `redirector get {view}`"));
        }
        lines.iter().map(|line| labelled(label, LABEL_WIDTH, line)).collect()
    }

    /// Formats the counts of one line, with as many names as fit. Objects in a usual state lose their names first.
    fn counts(self, counts: &[StateCount]) -> String {
        if counts.is_empty() {
            return "-".to_owned();
        }
        let most = counts.iter().map(|count| count.names.len()).max().unwrap_or(0);
        // Limits on the names per usual and per unusual state, from the most names to the fewest.
        let mut choices =
            (0..=most).rev().map(|usual| (usual, most)).chain((0..most).rev().map(|unusual| (0, unusual)));
        let plain = Self { has_colour: false, ..self };
        let fitting = choices.find(|&(usual, unusual)| {
            self.is_wide || LABEL_WIDTH + plain.counts_with_names(counts, usual, unusual).chars().count() <= LINE_MAX
        });
        let (usual, unusual) = fitting.unwrap_or_default();
        self.counts_with_names(counts, usual, unusual)
    }

    /// Formats counts with at most this many names for each usual and each unusual state.
    fn counts_with_names(self, counts: &[StateCount], usual: usize, unusual: usize) -> String {
        let parts = counts.iter().map(|StateCount { state, count, names }| {
            let (style, shown) =
                if USUAL_STATES.contains(&state.as_str()) { (GOOD, usual) } else { (UNUSUAL, unusual) };
            let names = if shown == 0 { String::new() } else { format!(" ({})", list(names, shown, *count)) };
            self.paint(style, &format!("{count} {state}")) + &names
        });
        parts.collect::<Vec<_>>().join(", ")
    }

    /// Formats one block for each kind, as far as they fit into `room` lines, and names the other kinds.
    fn by_kind(self, problems: &[ClusterProblem], room: usize) -> String {
        let kinds: Vec<&[ClusterProblem]> = problems.chunk_by(|one, next| one.kind == next.kind).collect();
        for blocks in (1..=kinds.len()).rev() {
            let others =
                kinds[blocks..].iter().map(|kind| format!("{} ({})", kind[0].kind.name(), problem_count(kind)));
            let text = self.blocks_and_others(&kinds[..blocks], others.collect());
            if text.lines().count() <= room {
                return text;
            }
        }
        // The first problem and its command matter more than the numbers of the others.
        let (first, others) = kinds.split_at(kinds.len().min(1));
        self.blocks_and_others(first, others.iter().map(|kind| kind[0].kind.name().to_owned()).collect())
    }

    fn blocks_and_others(self, kinds: &[&[ClusterProblem]], others: Vec<String>) -> String {
        let blocks: String = kinds.iter().map(|kind| self.block(kind)).collect();
        let more = if others.is_empty() { String::new() } else { format!("also: {}. ", others.join(", ")) };
        format!("{blocks}\n{}", wrap("", "  ", &format!("{more}`redirector status -o wide` explains each.")))
    }

    /// Formats problems of one kind. Cause and command are those of the first.
    fn block(self, problems: &[ClusterProblem]) -> String {
        let ClusterProblem { kind, subject, cause, next, seen_by, .. } = &problems[0];
        let mut about = match problems.len() {
            1 => subject.clone(),
            _ => format!("{subject}, the first of {}", problem_count(problems)),
        };
        match &seen_by[..] {
            [] => {}
            [only] if only == subject => {}
            nodes if nodes.len() > 3 && !self.is_wide => about += &format!(" (seen by {} nodes)", seen_by.len()),
            nodes => about += &format!(" (seen by {})", nodes.join(", ")),
        }
        // A command stays on one line, so that it can be copied.
        format!(
            "\n{}: {about}\n{}  next:  {next}\n",
            self.paint(BAD, kind.name()),
            wrap("  cause: ", "         ", cause)
        )
    }
}

fn cluster(Summary { node, version, leader, .. }: &Summary, verdict: &Verdict) -> String {
    let (Some(version), Some(redundancy)) = (version, &verdict.redundancy) else { return format!("unknown to {node}") };
    let leader = leader.as_ref().map_or_else(|| "no leader".to_owned(), |leader| format!("leader {leader}"));
    format!("version {version}, {leader}, {redundancy}")
}

fn drill(LastDrill { node, started_at_ms, result }: &LastDrill) -> String {
    let outcome = match *result {
        None => "no result so far, see `redirector get incidents`".to_owned(),
        Some(DrillResult { detect_ms: Some(detect_ms), gap_ms: Some(gap_ms), is_redundant_again }) => {
            let end = if is_redundant_again { "" } else { ", NOT redundant afterwards" };
            format!("detected after {}, gap {}{end}", duration(detect_ms), duration(gap_ms))
        }
        Some(_) => "NOT detected".to_owned(),
    };
    labelled("drill", LABEL_WIDTH, &format!("{node} at {}: {outcome}", time_in_seconds(*started_at_ms)))
}

fn group_line(GroupStatus { name, instances, .. }: &GroupStatus) -> String {
    format!("{name}: {}", instances.iter().map(instance_text).collect::<Vec<_>>().join(", "))
}

fn instance_text(InstanceStatus { node, role, lag_ms, synced_percent, .. }: &InstanceStatus) -> String {
    match (synced_percent, lag_ms) {
        (Some(percent), _) => format!("{node} {} ({percent}%)", role.name()),
        (None, Some(lag)) => format!("{node} {} (lag {lag}ms)", role.name()),
        (None, None) => format!("{node} {}", role.name()),
    }
}

fn canary_line(Canary { service, clients, stable, canary }: &Canary) -> String {
    let clients = if clients.is_empty() { String::new() } else { format!("{} and ", list(clients, 1, clients.len())) };
    format!("{service}: {}, {clients}{}", side_text(stable), side_text(canary))
}

fn side_text(CanarySide { pool, share, backends, healthy_backends, .. }: &CanarySide) -> String {
    format!("{share}% to {pool} ({healthy_backends}/{backends} healthy)")
}

/// Formats the number of problems of one kind. A `+` means that the list was truncated.
fn problem_count(problems: &[ClusterProblem]) -> String {
    format!("{}{}", problems.len(), if problems.len() >= PROBLEMS_PER_KIND { "+" } else { "" })
}

/// Joins the first `shown` of `count` names.
fn list(names: &[String], shown: usize, count: usize) -> String {
    let shown = &names[..shown.min(names.len())];
    format!("{}{}", shown.join(", "), if shown.len() < count { ", …" } else { "" })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use redirector_config::ConfigVersion;
    use redirector_status::consensus::Tolerance;

    use super::*;
    use crate::cli::Arguments;

    const PLAIN: Screen = Screen { has_colour: false, is_wide: false };

    /// Returns a site of 2,000 services and 64 nodes, with this many problems of each kind.
    fn large_site(kinds: &[ProblemKind], each: usize) -> Summary {
        let counts = |prefix: &str, states: &[(&str, usize)]| {
            let names = |count: usize| (0..count.min(10)).map(|number| format!("{prefix}-{number}")).collect();
            let count =
                |&(state, count): &(&str, usize)| StateCount { state: state.to_owned(), count, names: names(count) };
            states.iter().map(count).collect()
        };
        let problem = |kind: ProblemKind, number| ClusterProblem {
            seen_by: (1..=64).map(|node| format!("balancer-{node}")).collect(),
            ..ClusterProblem::new(
                kind,
                format!("pool-{number}/backend"),
                "a long cause ".repeat(12),
                "redirector get backends -o wide",
            )
        };
        let side = CanarySide { pool: "web-new".to_owned(), share: 50.0, ..CanarySide::default() };
        let canary = Canary { service: "web".to_owned(), clients: Vec::new(), stable: side.clone(), canary: side };
        Summary {
            version: Some(ConfigVersion(7)),
            has_agent: true,
            tolerance: Some(Tolerance::EitherNode),
            services: counts("service-with-a-long-name", &[("up", 1_700), ("down", 300)]),
            vips: counts("2001:db8::1 by balancer", &[("held", 2_000)]),
            nodes: counts("balancer", &[("alive", 60), ("suspect", 3), ("agent-down", 1)]),
            backends: counts(
                "pool/backend",
                &[("alive", 30_000), ("down", 2_000), ("slow-start", 40), ("draining", 2)],
            ),
            canaries: vec![canary; 40],
            last_drill: Some(LastDrill { node: "balancer-1".to_owned(), started_at_ms: 0, result: None }),
            problems: kinds.iter().flat_map(|kind| (0..each).map(|number| problem(*kind, number))).collect(),
            ..Summary::default()
        }
    }

    #[test]
    fn status_of_a_large_site_fits_one_screen_and_names_each_kind() {
        for kinds in 0..=ProblemKind::ALL.len() {
            for each in [1, 3, PROBLEMS_PER_KIND] {
                let kinds = &ProblemKind::ALL[..kinds];
                let text = PLAIN.text(&large_site(kinds, each));
                assert!(text.lines().count() <= SCREEN_LINES, "{text}");
                assert!(text.lines().all(|line| line.chars().count() <= LINE_MAX), "{text}");
                assert!(kinds.iter().all(|kind| text.contains(kind.name())), "{text}");
                assert!(
                    text.contains("1 agent-down (balancer-0)") && text.contains("  next:  ") != kinds.is_empty(),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn wide_status_explains_each_problem() {
        let text = Screen { is_wide: true, ..PLAIN }.text(&large_site(ProblemKind::ALL, 2));
        assert_eq!(text.matches("  next:  ").count(), 2 * ProblemKind::ALL.len());
    }

    #[test]
    fn each_problem_kind_has_a_runbook_with_valid_commands() {
        let runbooks = include_str!("../../docs/troubleshooting.md");
        for kind in ProblemKind::ALL {
            assert!(runbooks.contains(&format!("\n### {}\n", kind.name())), "{kind:?}");
        }
        for line in runbooks.lines().filter(|line| line.starts_with("redirector ")) {
            let parsed = Arguments::try_parse_from(line.split_whitespace().take_while(|word| *word != "#"));
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
        }
    }
}
