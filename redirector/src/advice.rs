//! Rewrites the `systemctl` and `journalctl` commands that messages suggest as `kubectl` commands, if this program runs
//! in a pod of the Helm chart.
//!
//! All messages are written for a systemd installation. They pass through here just before they are shown.

use std::env;

/// Commands that start or stop an agent. Each becomes `kubectl delete pod`, since Kubernetes then starts a new pod.
const UNIT_COMMANDS: [&str; 5] = [
    "systemctl stop redirector; redirector unload",
    "systemctl stop redirector",
    "systemctl start redirector",
    "systemctl restart redirector",
    "systemctl reload redirector",
];

const LOG_COMMAND: &str = "journalctl -u redirector";

/// Returns a message with the commands that work where this program runs.
pub(crate) fn adapt(message: &str) -> String {
    match (env::var("POD_NAMESPACE"), env::var("NODE_NAME")) {
        (Ok(namespace), Ok(node)) => for_pod(message, &namespace, &node),
        _ => message.to_owned(),
    }
}

fn for_pod(message: &str, namespace: &str, own_node: &str) -> String {
    let (text, node) = message.split_once("   # on ").unwrap_or((message, own_node));
    let kubectl = format!("kubectl -n {namespace}");
    let pod = format!("pod -l app.kubernetes.io/name=redirector --field-selector spec.nodeName={node}");

    let mut adapted = text.replace(LOG_COMMAND, &format!("{kubectl} logs $({kubectl} get {pod} -o name)"));
    for command in UNIT_COMMANDS {
        adapted = adapted.replace(command, &format!("{kubectl} delete {pod}"));
    }
    // `kubectl` runs anywhere. Other commands keep the comment that names their host.
    if adapted == text { message.to_owned() } else { adapted }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_in_a_pod_names_the_pod_of_the_right_node() {
        let delete = "kubectl -n lb delete pod -l app.kubernetes.io/name=redirector --field-selector spec.nodeName";
        for (message, expected) in [
            ("systemctl restart redirector   # on n2", format!("{delete}=n2")),
            ("run `systemctl start redirector`", format!("run `{delete}=n1`")),
            ("ip link   # on n2", "ip link   # on n2".to_owned()),
        ] {
            assert_eq!(for_pod(message, "lb", "n1"), expected);
        }
    }
}
