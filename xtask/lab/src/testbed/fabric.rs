//! Faults of links and fabrics: lost, corrupted and late frames.
//!
//! Frames are dropped or corrupted when they enter a fabric. So a fault of a link affects the frames that its host
//! sends.

use std::str::FromStr;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use xtask::step;

use super::stub::Stub;
use super::{Between, Lab, Role, bpf};

/// A fabric or link. `a` or `b`: a whole fabric between nodes and backends. `n1`: a host's link to the shared segment.
/// `n1-a`: its link to a fabric.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    host: Option<String>,
    fabric: Option<Between>,
}

impl FromStr for Place {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let fabric = |name: &str| Between::ALL.into_iter().find(|between| between.name() == name);
        match text.split_once('-') {
            _ if text.is_empty() => Err("name a fabric, a host or a host's link: `a`, `n1`, `n1-a`".into()),
            None => Ok(match fabric(text) {
                Some(between) => Self { host: None, fabric: Some(between) },
                None => Self { host: Some(text.into()), fabric: None },
            }),
            Some((host, name)) => match fabric(name) {
                Some(between) => Ok(Self { host: Some(host.into()), fabric: Some(between) }),
                None => Err(format!("there is no fabric `{name}`: write {host}-a or {host}-b")),
            },
        }
    }
}

impl Place {
    pub fn fabric(between: Between) -> Self {
        Self { host: None, fabric: Some(between) }
    }
}

impl Lab {
    /// Takes down the carrier of links until [`Lab::heal`]. Returns the time of the fault.
    pub fn unlink(&self, place: &Place) -> Result<Instant> {
        self.set_down(&self.ends(place)?)
    }

    /// Takes these interfaces of the fabric down, and returns when that began.
    pub(super) fn set_down(&self, ends: &[String]) -> Result<Instant> {
        let lines: Vec<String> = ends.iter().map(|end| format!("link set {end} down")).collect();
        let cut = Instant::now();
        self.role(Role::Fabric).ip(&lines)?;
        Ok(cut)
    }

    /// Drops all frames until [`Lab::heal`], while carriers stay up. Returns the time of the fault.
    pub fn cut(&self, place: &Place) -> Result<Instant> {
        let ends = self.ends(place)?;
        self.attach(&ends, &Stub::drop()?)
    }

    /// Ends a cut, loss and corruption. Do not use it for a killed node. Returns the time of the repair.
    pub fn repair(&self, place: &Place) -> Result<Instant> {
        let ends = self.ends(place)?;
        self.attach(&ends, &Stub::pass()?)
    }

    /// Drops this share of the frames until [`Lab::heal`].
    pub(super) fn lose_frames(&self, place: &Place, percent: f64) -> Result<()> {
        self.attach(&self.ends(place)?, &Stub::load(&bpf::lossy(threshold(percent)?))?).map(drop)
    }

    /// Corrupts a byte in this share of the frames until [`Lab::heal`].
    pub(super) fn corrupt_frames(&self, place: &Place, percent: f64) -> Result<()> {
        self.attach(&self.ends(place)?, &Stub::load(&bpf::corrupting(threshold(percent)?))?).map(drop)
    }

    /// Delays frames until [`Lab::heal`], by a queueing discipline, since XDP cannot. It works on egress from the fabric:
    /// the frames that a host receives.
    pub(super) fn delay_frames(&self, place: &Place, milliseconds: u32) -> Result<()> {
        for end in &self.ends(place)? {
            let time = format!("{milliseconds}ms");
            let args = ["qdisc", "replace", "dev", end, "root", "netem", "delay", &time];
            step::read(self.role(Role::Fabric).command("tc").args(args))
                .context("cannot delay frames: load netem with `modprobe sch_netem`")?;
        }
        Ok(())
    }

    /// Attaches a program to these interfaces of the fabric, and returns when that began.
    pub(super) fn attach(&self, ends: &[String], program: &Stub) -> Result<Instant> {
        self.role(Role::Fabric).run(|| {
            let time = Instant::now();
            ends.iter().try_for_each(|end| program.attach(end)).map(|()| time)
        })?
    }

    /// Returns the fabric's interfaces of these links.
    fn ends(&self, place: &Place) -> Result<Vec<String>> {
        if place.fabric.is_some() && !self.topology.between {
            bail!("the lab `{}` has no fabrics A and B: bring one up with --fabrics", self.topology.name);
        }
        let end = |role: Role| match place.fabric {
            Some(between) => role.end(self.topology.fabric, between),
            None => role.name(self.topology.fabric),
        };
        match &place.host {
            None => {
                let hosts = self.topology.hosts().into_iter();
                Ok(hosts.filter(|role| !self.topology.fabrics_of(*role).is_empty()).map(end).collect())
            }
            Some(host) => {
                let role = self.member(host)?;
                if place.fabric.is_some() && self.topology.fabrics_of(role).is_empty() {
                    bail!("{host} has no link to a fabric between nodes and backends");
                }
                Ok(vec![end(role)])
            }
        }
    }
}

/// Ends all faults of links and fabrics, except for killed nodes.
pub(super) fn restore(lab: &Lab) -> Result<()> {
    let alive = lab.topology.hosts().into_iter().filter(|role| !lab.is_dead(&role.name(lab.topology.fabric)));
    let ends: Vec<String> = alive.flat_map(|role| lab.topology.ends(role)).collect();
    lab.attach(&ends, &Stub::pass()?)?;
    for end in &ends {
        // Fails if frames were not delayed.
        let _ = lab.role(Role::Fabric).command("tc").args(["qdisc", "del", "dev", end, "root"]).output();
    }
    Ok(())
}

/// Returns the threshold that a random 32-bit number is below in this percentage of cases.
fn threshold(percent: f64) -> Result<u32> {
    ensure!((0.0..=100.0).contains(&percent), "{percent} is not a percentage: use a number from 0 to 100");
    Ok((percent / 100.0 * f64::from(u32::MAX)) as u32)
}
