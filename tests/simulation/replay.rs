//! Equal seeds give equal runs. Each hash map has another order in the second run, so a dependence on it shows here.

use std::fmt::Debug;

use simulation::injected_bugs::InjectedBug;
use simulation::sites::{self, Habit, Health, Kind};
use simulation::standby::{self, Flaw};

use crate::scenarios::{Result, start};

fn check_replays<Summary: Debug + PartialEq>(run: impl Fn() -> Result<Summary>) -> Result {
    assert_eq!(run()?, run()?);
    Ok(())
}

#[test]
fn short_run_replays() -> Result {
    check_replays(|| {
        let mut site = start(Kind::Snat, 3, 3, |_| {})?;
        site.has_arrivals = true;
        site.change(|layout| layout.pools[0].servers.push(4))?;
        site.set_health(1, Health::Dead);
        site.connect(0, 20, Habit::Busy);
        site.reboot_node(1)?;
        Ok(site.finish())
    })
}

#[test]
fn standby_group_replays() -> Result {
    check_replays(|| standby::run(1, Flaw::None))
}

mod more_seeds {
    use super::*;

    #[test]
    fn site_with_real_tcp_stacks_replays() -> Result {
        check_replays(|| sites::run(1, Some(Kind::Snat), InjectedBug::None))
    }
}

mod long {
    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn each_kind_of_site_replays() -> Result {
        let run = |kind: Kind| sites::run(2, Some(kind), InjectedBug::None);
        Kind::value_variants().iter().try_for_each(|kind| check_replays(|| run(*kind)))
    }
}
