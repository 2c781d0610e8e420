//! Deployments of the lab's server.

use std::net::IpAddr;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::{Kubernetes, SERVER_IMAGE};
use crate::testbed::host::ip_batch;
use crate::testbed::{Host, namespace, retry};
use crate::traffic::HTTP_PORT;

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// How long a terminating pod serves. The server ignores SIGTERM, so this acts like a `preStop` hook.
const GRACE_PERIOD_S: u32 = 5;

/// A pod with the lab's server.
#[derive(Clone, Debug)]
pub struct Pod {
    /// Its name in Kubernetes, and in its responses.
    pub name: String,
    pub worker: String,
    pub address: IpAddr,
}

impl Kubernetes {
    /// Creates or updates a Deployment with the label `app` and one pod on each of these workers. Waits for its rollout.
    pub fn deploy(&self, app: &str, workers: &[&str]) -> Result<Vec<Pod>> {
        let template = json!({ "metadata": { "labels": { "app": app } }, "spec": pod_spec(app, workers) });
        let spec =
            json!({ "replicas": workers.len(), "selector": { "matchLabels": { "app": app } }, "template": template });
        let deployment =
            json!({ "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": app }, "spec": spec });
        self.apply(&deployment.to_string())?;
        self.wait_for_pods(app)
    }

    /// Waits until a Deployment has only current and ready pods, and returns them.
    pub fn wait_for_pods(&self, app: &str) -> Result<Vec<Pod>> {
        self.kubectl(&format!("rollout status deployment/{app} --timeout=120s"))?;
        retry(|| {
            let list: Value = serde_json::from_str(&self.kubectl(&format!("get pods -l app={app} -o json"))?)?;
            list["items"].as_array().into_iter().flatten().map(read_pod).collect()
        })
    }

    /// Returns the network of a pod as a host of the lab. Call it once for a pod.
    pub fn enter(&self, pod: &Pod) -> Result<Host> {
        let mut processes = procfs::process::all_processes()?.flatten();
        let server =
            processes.find(|process| process.cmdline().is_ok_and(|line| line == ["lab", "serve", "--name", &pod.name]));
        let pid = server.with_context(|| format!("the server of {} does not run", pod.name))?.pid;
        let host = Host::new(pod.name.clone(), namespace(&self.lab.topology().name, &pod.name));
        ip_batch(Command::new("ip"), &[format!("netns attach {} {pid}", host.namespace())])?;
        Ok(host)
    }
}

fn pod_spec(app: &str, workers: &[&str]) -> Value {
    let on_workers = json!({ "matchExpressions": [{ "key": HOSTNAME_LABEL, "operator": "In", "values": workers }] });
    json!({
        "terminationGracePeriodSeconds": GRACE_PERIOD_S,
        "affinity": { "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [on_workers] } } },
        "topologySpreadConstraints": [{
            "topologyKey": HOSTNAME_LABEL,
            "labelSelector": { "matchLabels": { "app": app } },
            "matchLabelKeys": ["pod-template-hash"],
            "maxSkew": 1,
            "whenUnsatisfiable": "DoNotSchedule",
        }],
        "containers": [{
            "name": "server",
            "image": SERVER_IMAGE,
            "command": ["lab", "serve", "--name", "$(POD)"],
            "env": [{ "name": "POD", "valueFrom": { "fieldRef": { "fieldPath": "metadata.name" } } }],
            "readinessProbe": { "tcpSocket": { "port": HTTP_PORT }, "periodSeconds": 1 },
        }],
    })
}

fn read_pod(pod: &Value) -> Result<Pod> {
    let text = |path: &str| pod.pointer(path).and_then(Value::as_str).with_context(|| format!("a pod has no {path}"));
    let name = text("/metadata/name")?.to_owned();
    ensure!(pod["metadata"]["deletionTimestamp"].is_null(), "{name} is still terminating");
    Ok(Pod { name, worker: text("/spec/nodeName")?.to_owned(), address: text("/status/podIP")?.parse()? })
}
