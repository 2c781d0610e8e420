//! The Helm chart and its pods.

use std::net::IpAddr;
use std::process::Output;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use xtask::{package, step};

use super::{CONTROL_PLANE, Kubernetes};
use crate::testbed::retry;

/// The only values that the chart requires. The ranges are in the subnets of the lab.
const REQUIRED_VALUES: [&str; 2] = [
    concat!("--set=image=localhost/redirector:", env!("CARGO_PKG_VERSION")),
    "--set=ranges={10.77.100.1-10.77.102.254,fd77::100:1-fd77::100:fff}",
];

impl Kubernetes {
    /// Runs `helm install` or `helm upgrade` with further arguments. Waits for nothing.
    pub fn helm(&self, action: &str, arguments: &[&str]) -> Result<()> {
        let mut helm = self.command(CONTROL_PLANE, "helm")?;
        helm.args([action, "redirector"]).arg(package::chart(self.lab.directory())?).arg("--namespace=kube-system");
        step::read(helm.args(REQUIRED_VALUES).args(arguments)).map(drop)
    }

    /// Runs `helm uninstall`, and waits until the pods have ended.
    pub fn uninstall(&self) -> Result<()> {
        step::read(self.command(CONTROL_PLANE, "helm")?.args(["uninstall", "redirector", "--namespace=kube-system"]))?;
        self.kubectl("wait --namespace=kube-system --for=delete pods --all --timeout=90s").map(drop)
    }

    /// Waits until all pods of the chart are current and ready.
    pub fn wait_for_chart(&self) -> Result<()> {
        // The DaemonSet has no pods until the Deployment has labelled Nodes.
        let result = self.kubectl("rollout status deployments,daemonsets --namespace=kube-system --timeout=180s");
        result.map(drop).with_context(|| self.kubectl("events --all-namespaces --types=Warning").unwrap_or_default())
    }

    /// Returns `pod/NAME` of the DaemonSet's pod on a worker.
    pub fn chart_pod(&self, worker: &str) -> Result<String> {
        let filter = format!("--selector=app.kubernetes.io/name=redirector --field-selector=spec.nodeName={worker}");
        let pods = self.kubectl(&format!("get pods --namespace=kube-system {filter} -o name"))?;
        Ok(pods.lines().next().with_context(|| format!("{worker} has no pod of the DaemonSet"))?.to_owned())
    }

    /// Runs `redirector` with the words of a line, in the pod on a worker. Returns its output.
    pub fn redirector(&self, worker: &str, line: &str) -> Result<String> {
        let mut exec = self.command(CONTROL_PLANE, "kubectl")?;
        exec.args(["exec", "--namespace=kube-system", &self.chart_pod(worker)?, "--", "redirector"]);
        let Output { status, stdout, stderr } = exec.args(line.split_whitespace()).output()?;
        let text = String::from_utf8(stdout)?;
        ensure!(
            status.success(),
            "`redirector {line}` failed on {worker}:\n{text}{}",
            String::from_utf8_lossy(&stderr)
        );
        Ok(text)
    }

    /// Waits until exactly these workers are members, and `status` finds no problem.
    pub fn wait_for_members(&self, workers: &[&str]) -> Result<()> {
        retry(|| {
            let nodes: Vec<Value> = serde_json::from_str(&self.redirector(workers[0], "get nodes -o json")?)?;
            let names: Vec<&str> = nodes.iter().filter_map(|node| node["name"].as_str()).collect();
            ensure!(
                names.len() == workers.len() && names.iter().all(|name| workers.contains(name)),
                "the members are {names:?}"
            );
            self.redirector(workers[0], "status").map(drop)
        })
    }

    /// Returns the worker whose pod runs the controller.
    pub fn lease_holder(&self) -> Result<String> {
        retry(|| {
            let holder =
                self.kubectl("get lease redirector --namespace=kube-system -o jsonpath={.spec.holderIdentity}")?;
            ensure!(!holder.is_empty(), "the Lease has no holder");
            Ok(holder)
        })
    }

    /// Returns the worker to which the client sends the packets of a VIP.
    pub fn holder(&self, vip: IpAddr) -> Result<String> {
        let entry = step::read(self.lab.client().command("ip").args(["neighbour", "show", &vip.to_string()]))?;
        let has_mac = |worker: &String| self.lab.member(worker).is_ok_and(|role| entry.contains(&role.mac()));
        self.lab.nodes().into_iter().find(has_mac).with_context(|| format!("no worker answers for {vip}: {entry}"))
    }
}
