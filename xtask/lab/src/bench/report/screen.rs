//! The end of a run: three questions and their answers, on one screen of 100 columns.

use std::fmt::{self, Display, Formatter};

use super::overview::{self, Answer};
use super::{Results, nic, shape};

/// The screen of some results. It leaves out questions that they do not answer.
pub(in crate::bench) struct Screen<'a>(pub(in crate::bench) &'a Results);

impl Display for Screen<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let results = self.0;
        let run = &results.run;
        writeln!(
            f,
            "Redirector {}, {}, {}; measured in {} s, without a NIC",
            run.commit, run.build, run.date, run.seconds
        )?;
        writeln!(f, "{}", run.machine)?;

        section(f, "How fast?", overview::packet_cost(results))?;
        section(f, "Compared with what?", nic::answer(results))?;
        if let Some(answer) = overview::comparison(results) {
            section(f, "And end to end?", Some(answer))?;
            writeln!(f, "  With DSR, replies bypass the balancer. They pass through source NAT and proxies.")?;
            overview::comparison_notes(results).iter().try_for_each(|note| writeln!(f, "  {note}"))?;
        }
        section(f, "How long is a failover?", overview::failover(results))?;

        for shape in shape::ALL.iter().filter(|shape| shape.name != "compare") {
            for reason in results.not_measured(shape.name) {
                writeln!(f, "\nNot measured in {}: {reason}", shape.name)?;
            }
        }
        targets(f, results)
    }
}

fn section(f: &mut Formatter<'_>, question: &str, answer: Option<Answer>) -> fmt::Result {
    let Some(Answer { caption, table }) = answer else { return Ok(()) };
    write!(f, "\n{question} {caption}\n{}", table.text())
}

fn targets(f: &mut Formatter<'_>, results: &Results) -> fmt::Result {
    let targets = results.targets();
    if targets.is_empty() {
        return Ok(());
    }
    let missed: Vec<_> = targets.iter().filter(|target| !target.is_met()).collect();
    writeln!(f, "\nTargets: {} of {} met", targets.len() - missed.len(), targets.len())?;
    missed.iter().try_for_each(|target| writeln!(f, "  missed: {target}"))
}
