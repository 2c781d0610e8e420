//! The end of a run: the table of each measurement, within 100 columns. The comparisons come last.

use std::fmt::{self, Display, Formatter};

use super::Results;
use super::answers::{self, Answer};

pub(in crate::bench) struct Screen<'a>(pub(in crate::bench) &'a Results);

impl Display for Screen<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let results = self.0;
        let run = &results.run;
        writeln!(f, "Redirector, {}; measured in {} s, without a NIC", run.build, run.seconds)?;
        writeln!(f, "{}", run.machine)?;
        for caveat in results.caveats() {
            writeln!(f, "{caveat}")?;
        }

        let all = [
            answers::replicate(results),
            answers::cpu(results),
            answers::soak(results),
            answers::packet(results),
            answers::nic(results),
            answers::compare(results),
            answers::host_death(results),
        ];
        for Answer { caption, table } in all.into_iter().flatten() {
            write!(f, "\n{caption}\n{}", table.text())?;
        }
        Ok(())
    }
}
