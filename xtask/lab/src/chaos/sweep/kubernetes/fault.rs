//! What can break on a worker: its network, kube-proxy, kubelet and its power.

use std::fmt;

use anyhow::Result;
use promises::Tally;

use crate::chaos::sweep::case::{Case, Piece, name};
use crate::chaos::sweep::generate::{filter, worker_cases};
use crate::testbed::kubernetes::{API_PORT, Kubernetes};
use crate::testbed::{Lab, Role};

/// The health port of kube-proxy, and the node ports.
const HEALTH_PORTS: &str = "{ 10256, 30000-32767 }";

pub(super) struct Fault {
    pub(super) number: u8,
    pub(super) worker: String,
    kind: Kind,
}

enum Kind {
    Network(Case),
    /// A filter that matches no packet of a client.
    Firewall(Case),
    KubeProxyExits,
    KubeProxyFreezes,
    /// kube-proxy loses the rules that this program manages, as when a firewall is reloaded. It still reports health.
    RulesFlushed(&'static str),
    /// This daemon freezes, until the Node is `NotReady`.
    Freezes(&'static str),
    PowerCut,
}

impl Fault {
    /// Returns all faults of a worker.
    pub(super) fn all(lab: &Lab, number: u8) -> Result<Vec<Self>> {
        let host = Role::Node(number);
        let mut kinds: Vec<Kind> = worker_cases(lab, host)?.into_iter().map(Kind::Network).collect();
        kinds.extend([
            firewall(host, "drops its health ports", &format!("tcp dport {HEALTH_PORTS} counter drop")),
            firewall(host, "rejects its health ports", &format!("tcp dport {HEALTH_PORTS} counter reject")),
            firewall(host, "loses the API server", &format!("tcp sport {API_PORT} counter drop")),
            Kind::KubeProxyExits,
            Kind::KubeProxyFreezes,
            Kind::RulesFlushed("iptables"),
            Kind::RulesFlushed("ip6tables"),
            Kind::Freezes("kubelet"),
            Kind::Freezes("containerd"),
            Kind::PowerCut,
        ]);
        Ok(kinds.into_iter().map(|kind| Self { number, worker: name(host), kind }).collect())
    }

    /// Returns whether the worker may be unable to pass the packets of open connections.
    pub(super) fn stops_packets(&self) -> bool {
        matches!(self.kind, Kind::Network(_) | Kind::RulesFlushed(_) | Kind::PowerCut)
    }

    /// Returns whether the pods of the worker stay ready and reachable.
    pub(super) fn spares_pods(&self) -> bool {
        matches!(self.kind, Kind::Firewall(_) | Kind::KubeProxyExits | Kind::KubeProxyFreezes | Kind::RulesFlushed(_))
    }

    pub(super) fn inject(&self, site: &Kubernetes) -> Result<()> {
        let worker = self.worker.as_str();
        let kube_proxy = site.lab.process(&format!("{worker}-kube-proxy"))?;
        match &self.kind {
            Kind::Network(case) | Kind::Firewall(case) => case.inject(&site.lab)?,
            Kind::KubeProxyExits => kube_proxy.kill()?,
            Kind::KubeProxyFreezes => kube_proxy.signal(libc::SIGSTOP),
            Kind::RulesFlushed(program) => drop(site.shell(worker, &format!("{program} --table nat --flush"))?),
            Kind::Freezes(daemon) => {
                site.shell(worker, &format!("kill -STOP $(cat /run/{daemon}.pid)"))?;
                site.kubectl(&format!("wait node/{worker} --for=jsonpath={{.spec.taints}} --timeout=180s"))?;
            }
            Kind::PowerCut => site.power_off(&[worker])?,
        }
        Ok(())
    }

    /// Checks that a change of the network has taken effect, and has lasted.
    pub(super) fn confirm(&self, lab: &Lab, tally: &mut Tally) -> Result<()> {
        match &self.kind {
            Kind::Network(case) | Kind::Firewall(case) => case.confirm(lab, tally),
            _ => Ok(()),
        }
    }

    pub(super) fn repair(&self, site: &Kubernetes) -> Result<()> {
        let worker = self.worker.as_str();
        match &self.kind {
            // The kernel removes the neighbours of the tunnel as a side effect.
            Kind::Network(case) | Kind::Firewall(case) => case.repair(&site.lab).and_then(|()| site.start_cni(worker)),
            Kind::KubeProxyExits | Kind::KubeProxyFreezes | Kind::RulesFlushed(_) => site.start_kube_proxy(worker, &[]),
            Kind::Freezes(daemon) => site.shell(worker, &format!("kill -CONT $(cat /run/{daemon}.pid)")).map(drop),
            Kind::PowerCut => site.boot(&[worker]),
        }
    }
}

fn firewall(host: Role, description: &str, rule: &str) -> Kind {
    Kind::Firewall(Case {
        host,
        other_end: None,
        lost_address: None,
        piece: Piece::Port,
        description: description.to_owned(),
        changes: vec![filter(host, "inet", "input", rule)],
    })
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.worker)?;
        match &self.kind {
            Kind::Network(case) | Kind::Firewall(case) => f.write_str(&case.description),
            Kind::KubeProxyExits => f.write_str("loses kube-proxy"),
            Kind::KubeProxyFreezes => f.write_str("has a frozen kube-proxy"),
            Kind::RulesFlushed(program) => write!(f, "loses the NAT rules of {program}"),
            Kind::Freezes(daemon) => write!(f, "has a frozen {daemon}"),
            Kind::PowerCut => f.write_str("loses power"),
        }
    }
}
