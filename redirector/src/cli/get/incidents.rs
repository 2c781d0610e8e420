//! `get incidents`: one timeline for each fault, from the events of all nodes.

use anyhow::{Context as _, Result};

use crate::api::view::{Incident, Incidents as AllIncidents, TimelineEntry};
use crate::cli::output::{
    self, Output, cell, cells, duration, list_cell, text_pairs, time, time_in_seconds, variant_name,
};
use crate::cli::target::NodeArgs;

/// Most names in a cell.
const NAMES_MAX: usize = 3;

/// Headings of a postmortem that people fill in, each with its question.
const QUESTIONS: [(&str, &str); 5] = [
    ("Impact", "What did users notice, and for how long? `redirector get availability` has the downtime."),
    ("Why it happened", "Which causes came together? Name no persons."),
    ("How we detected it", "Which alert or person noticed it first? Could that be sooner?"),
    ("How we fixed it", "What was done, and what of it helped?"),
    ("How we prevent it", "Which actions follow? Give each an owner and a date."),
];

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Incidents {
    /// Show the timeline of the incident with this number, instead of the list.
    number: Option<usize>,
    /// Write the skeleton of a postmortem for it.
    #[arg(long, requires = "number", conflicts_with = "format")]
    markdown: bool,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

impl Incidents {
    pub(super) fn run(self) -> Result<()> {
        let all: AllIncidents = self.node.client()?.get("/v1/incidents")?;
        warn_unanswered(&all.unanswered);
        let Some(number) = self.number else {
            return self.output.one(&all, || match &all.incidents[..] {
                [] => "no incidents\n".to_owned(),
                list => {
                    self.output.table_text("N START FAULT DETECTED RECOVERED LASTED SERVICES", list.iter().map(row))
                }
            });
        };
        let incident = all.incidents.iter().find(|incident| incident.number == number);
        let incident = incident
            .with_context(|| format!("there is no incident {number}: `redirector get incidents` lists them"))?;
        if self.markdown {
            output::print(postmortem(incident))
        } else {
            self.output.one(incident, || text(incident, self.output))
        }
    }
}

fn row(incident: &Incident) -> Vec<String> {
    let start = time_in_seconds(incident.started_at_ms);
    let [detected, recovered] = [incident.detect_ms, incident.recover_ms].map(|time| cell(time.map(duration)));
    let lasted = lasted(incident).unwrap_or_else(|| "open".to_owned());
    cells![incident.number, start, incident.title, detected, recovered, lasted, incident.services.len()]
}

/// Says which nodes' records are missing.
pub(super) fn warn_unanswered(nodes: &[String]) {
    if !nodes.is_empty() {
        eprintln!("warning: no response from {}: this is what the other nodes saw", nodes.join(", "));
    }
}

fn lasted(incident: &Incident) -> Option<String> {
    incident.ended_at_ms.map(|end| duration(end.saturating_sub(incident.started_at_ms)))
}

fn after(ms: u64) -> String {
    format!("after {}", duration(ms))
}

fn facts(incident: &Incident) -> Vec<(&'static str, String)> {
    let mut facts = vec![
        ("failed", list_cell(&incident.subjects, ", ")),
        ("start", time(incident.started_at_ms)),
        ("detected", cell(incident.detect_ms.map(after))),
        ("recovered", incident.recover_ms.map_or_else(|| "not yet".to_owned(), after)),
        ("ended", lasted(incident).map_or_else(|| "not yet".to_owned(), |lasted| format!("after {lasted}"))),
        ("services", list_cell(&incident.services, ", ")),
    ];
    facts.extend(incident.moved.iter().map(|what| ("moved", what.clone())));
    facts
}

/// Returns the time since the start, the stage, the nodes and the message.
fn cells_of(incident: &Incident, entry: &TimelineEntry) -> Vec<String> {
    let seconds = (entry.at_ms as f64 - incident.started_at_ms as f64) / 1000.0;
    let message = entry.message.replace(['\n', '\r'], " ");
    vec![format!("{seconds:+.3}s"), cell(entry.stage.map(variant_name)), short_list(&entry.nodes), message]
}

fn text(incident: &Incident, output: Output) -> String {
    let timeline =
        output.table_text("TIME STAGE NODES EVENT", incident.timeline.iter().map(|one| cells_of(incident, one)));
    format!("incident {}: {}\n{}\n{timeline}", incident.number, incident.title, text_pairs(facts(incident)))
}

fn postmortem(incident: &Incident) -> String {
    let mut text = format!("# Postmortem: {}\n\n## What happened\n\n", incident.title);
    text.extend(facts(incident).iter().map(|(name, value)| format!("- {name}: {value}\n")));
    text += "\n## Timeline\n\n| UTC | time | stage | nodes | event |\n|---|---|---|---|---|\n";
    for entry in &incident.timeline {
        let cells: Vec<String> = cells_of(incident, entry).iter().map(|cell| cell.replace('|', "\\|")).collect();
        text += &format!("| {} | {} |\n", time(entry.at_ms), cells.join(" | "));
    }
    text.extend(QUESTIONS.map(|(heading, question)| format!("\n## {heading}\n\n<!-- {question} -->\n")));
    text
}

/// Joins the first names, and counts the others.
pub(super) fn short_list(names: &[String]) -> String {
    match names.len() {
        0 => "-".to_owned(),
        1..=NAMES_MAX => names.join(","),
        count => format!("{},+{}", names[..NAMES_MAX - 1].join(","), count + 1 - NAMES_MAX),
    }
}
