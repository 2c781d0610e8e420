//! The DaemonSet of this pod. A restart and an uninstallation both send SIGTERM, and only the DaemonSet tells them apart.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Namespace, Node, ObjectReference, PodSpec};
use kube::{Api, Client, ResourceExt as _};
use tokio::sync::watch;

use crate::{api, selector};

/// The error if the Lease or the Secret is missing. The pods have no permission to create them.
pub(crate) const INCOMPLETE: &str = "the Lease or the Secret of the chart is deleted: `helm upgrade` restores it";

/// Holds the chart's value `agents`. It is an annotation and not an argument, so that a change restarts no pod.
const AGENTS_ANNOTATION: &str = "redirector.lb/agents";

/// The identity of this pod.
#[derive(clap::Args)]
pub(crate) struct Pod {
    /// The name of the Helm release, and so of its DaemonSet, Lease and Secret.
    #[arg(long)]
    pub(crate) release: String,
    /// The name of this Node.
    #[arg(long, env = "NODE_NAME")]
    pub(crate) node: String,
    /// The name of this pod.
    #[arg(long = "pod", env = "POD_NAME")]
    name: String,
    /// Its namespace.
    #[arg(long, env = "POD_NAMESPACE")]
    pub(crate) namespace: String,
    /// Its UID.
    #[arg(long, env = "POD_UID")]
    uid: String,
}

impl Pod {
    pub(crate) fn reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            name: Some(self.name.clone()),
            namespace: Some(self.namespace.clone()),
            uid: Some(self.uid.clone()),
            ..ObjectReference::default()
        }
    }
}

enum Observed {
    Unknown,
    Present(Box<DaemonSet>),
    Deleted,
}

impl From<Option<DaemonSet>> for Observed {
    fn from(set: Option<DaemonSet>) -> Self {
        match set.filter(|set| set.metadata.deletion_timestamp.is_none()) {
            Some(set) => Self::Present(Box::new(set)),
            None => Self::Deleted,
        }
    }
}

pub(crate) struct Installation {
    namespaces: Api<Namespace>,
    namespace: String,
    observed: watch::Receiver<Observed>,
}

impl Installation {
    /// Starts to watch the DaemonSet. A request at SIGTERM would be too late, since Helm deletes the pod's rights too.
    pub(crate) fn watch(client: &Client, pod: &Pod) -> Self {
        let (sender, observed) = watch::channel(Observed::Unknown);
        let sets = Api::<DaemonSet>::namespaced(client.clone(), &pod.namespace);
        tokio::spawn(api::follow(sets, pod.release.clone(), move |set| drop(sender.send_replace(set.into()))));
        Self { namespaces: Api::all(client.clone()), namespace: pod.namespace.clone(), observed }
    }

    /// Returns whether the DaemonSet is deleted. In doubt it returns false, so that an API failure unloads no data
    /// plane.
    pub(crate) async fn is_removed(&self) -> bool {
        // Kubernetes deletes the pods of a namespace before its DaemonSets.
        let namespace = api::request(self.namespaces.get(&self.namespace)).await;
        namespace.is_ok_and(|namespace| namespace.metadata.deletion_timestamp.is_some())
            || matches!(*self.observed.borrow(), Observed::Deleted)
    }

    /// Returns the template of the DaemonSet's pods.
    pub(crate) fn template(&self) -> Option<PodSpec> {
        let Observed::Present(set) = &*self.observed.borrow() else { return None };
        set.spec.as_ref()?.template.spec.clone()
    }

    /// Returns whether the chart's values allow an agent on a Node.
    pub(crate) fn allows(&self, node: &Node) -> bool {
        self.template().is_none_or(|template| selector::allows(&template, node))
    }

    /// Returns the present value `agents` of the chart.
    pub(crate) fn agents(&self) -> Option<usize> {
        let Observed::Present(set) = &*self.observed.borrow() else { return None };
        set.annotations().get(AGENTS_ANNOTATION)?.parse().ok()
    }
}
