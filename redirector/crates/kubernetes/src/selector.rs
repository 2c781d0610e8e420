//! Evaluates on which Nodes a pod may run, as the DaemonSet controller of Kubernetes does.

use k8s_openapi::api::core::v1::{Node, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Taint, Toleration};
use kube::ResourceExt as _;

use crate::node::{self, AGENT_LABEL};

/// Kubernetes sets these taints for the conditions of a Node, and lets each DaemonSet tolerate them.
const CONDITION_TAINTS: &str = "node.kubernetes.io/";

/// Returns whether the selector, the affinity and the tolerations of a pod allow a Node, once it has [`AGENT_LABEL`].
pub(crate) fn allows(pod: &PodSpec, node: &Node) -> bool {
    let mut selector = pod.node_selector.iter().flatten().filter(|(label, _)| *label != AGENT_LABEL);
    let mut taints = node::taints(node).filter(|taint| repels(taint, node));

    selector.all(|(label, value)| node.labels().get(label) == Some(value))
        && required_terms(pod).is_none_or(|terms| terms.iter().any(|term| matches_term(term, node)))
        && taints.all(|taint| pod.tolerations.iter().flatten().any(|toleration| tolerates(toleration, taint)))
}

fn repels(taint: &Taint, node: &Node) -> bool {
    match taint.effect.as_str() {
        _ if taint.key.starts_with(CONDITION_TAINTS) => false,
        "NoExecute" => true,
        // `NoSchedule` does not evict a pod that already runs there.
        "NoSchedule" => !node::has_agent_label(node),
        _ => false,
    }
}

fn required_terms(pod: &PodSpec) -> Option<&[NodeSelectorTerm]> {
    let affinity = pod.affinity.as_ref()?.node_affinity.as_ref()?;
    Some(&affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms)
}

fn matches_term(term: &NodeSelectorTerm, node: &Node) -> bool {
    let labels = term.match_expressions.iter().flatten().map(|rule| holds(rule, node.labels().get(&rule.key)));
    // The name is the only field that a term may select.
    let fields = term.match_fields.iter().flatten().map(|rule| holds(rule, node.metadata.name.as_ref()));
    let results: Vec<bool> = labels.chain(fields).collect();
    !results.is_empty() && !results.contains(&false)
}

fn holds(rule: &NodeSelectorRequirement, value: Option<&String>) -> bool {
    let values = rule.values.as_deref().unwrap_or_default();
    let numbers = number(value).zip(number(values.first()));
    match rule.operator.as_str() {
        "In" => value.is_some_and(|value| values.contains(value)),
        "NotIn" => value.is_none_or(|value| !values.contains(value)),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => numbers.is_some_and(|(value, limit)| value > limit),
        "Lt" => numbers.is_some_and(|(value, limit)| value < limit),
        _ => false,
    }
}

fn number(text: Option<&String>) -> Option<i64> {
    text?.parse().ok()
}

fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let Toleration { key, effect, operator, value, .. } = toleration;
    key.as_ref().is_none_or(|key| *key == taint.key)
        && effect.as_ref().is_none_or(|effect| *effect == taint.effect)
        && (operator.as_deref() == Some("Exists") || *value == taint.value)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn is_allowed(mut pod: Value, taints: Value) -> bool {
        pod["containers"] = json!([]);
        let node = json!({ "metadata": { "name": "n1", "labels": { "rack": "7" } }, "spec": { "taints": taints } });
        allows(&from_value(pod).unwrap(), &from_value(node).unwrap())
    }

    #[test]
    fn each_operator_of_an_affinity_applies() {
        for (list, key, operator, value, expected) in [
            ("matchExpressions", "rack", "In", "7", true),
            ("matchExpressions", "rack", "NotIn", "7", false),
            ("matchExpressions", "zone", "NotIn", "7", true),
            ("matchExpressions", "zone", "Exists", "", false),
            ("matchExpressions", "zone", "DoesNotExist", "", true),
            ("matchExpressions", "rack", "Gt", "10", false),
            ("matchExpressions", "rack", "Lt", "10", true),
            ("matchFields", "metadata.name", "In", "n1", true),
        ] {
            let terms = json!([{}, { list: [{ "key": key, "operator": operator, "values": [value] }] }]);
            let affinity = json!({ "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": terms } });
            assert_eq!(is_allowed(json!({ "affinity": { "nodeAffinity": affinity } }), json!([])), expected, "{terms}");
        }
    }

    #[test]
    fn taint_needs_a_toleration_unless_it_is_a_condition() {
        for (key, toleration, expected) in [
            ("gpu", json!({ "operator": "Exists" }), true),
            ("gpu", json!({ "key": "gpu", "value": "a" }), true),
            ("gpu", json!({ "key": "gpu", "value": "b" }), false),
            ("gpu", json!({ "operator": "Exists", "effect": "NoExecute" }), false),
            ("node.kubernetes.io/unschedulable", json!({ "key": "gpu" }), true),
        ] {
            let taints = json!([{ "key": key, "value": "a", "effect": "NoSchedule" }]);
            assert_eq!(is_allowed(json!({ "tolerations": [toleration] }), taints), expected, "{toleration}");
        }
    }
}
