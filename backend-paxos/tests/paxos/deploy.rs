//! Checks the Kubernetes manifest in `deploy/`.

use election_paxos::Config;
use saphyr::{LoadableYamlNode, Yaml};

#[test]
#[ignore = "extended: exceeds CI's time budget"]
fn the_pods_of_the_stateful_set_are_the_members_of_one_group_and_have_no_volume() {
    let documents = Yaml::load_from_str(include_str!("../../deploy/kubernetes.yaml")).unwrap();
    let of_kind = |kind| documents.iter().find(|document| document["kind"].as_str() == Some(kind)).unwrap();
    let (set, service) = (of_kind("StatefulSet"), of_kind("Service"));
    let (spec, pod) = (&set["spec"], &set["spec"]["template"]["spec"]);
    assert!(!spec.contains_mapping_key("volumeClaimTemplates") && !pod.contains_mapping_key("volumes"));
    assert_eq!(spec["serviceName"], service["metadata"]["name"]);
    assert_eq!(service["spec"]["publishNotReadyAddresses"].as_bool(), Some(true));
    assert_eq!(spec["podManagementPolicy"].as_str(), Some("Parallel"));
    assert_eq!(of_kind("PodDisruptionBudget")["spec"]["selector"], spec["selector"]);
    assert_eq!(of_kind("NetworkPolicy")["spec"]["podSelector"], spec["selector"]);

    let container = &pod["containers"][0];
    assert!(container.contains_mapping_key("readinessProbe"));
    // The order matters: in Kubernetes, an environment variable can refer only to variables defined before
    // it.
    let (node, url) = (&container["env"][0], container["env"][2]["value"].as_str().unwrap());
    assert_eq!(container["env"][1]["name"].as_str(), Some("NAMESPACE"));
    let url = url.replace("$(NAMESPACE)", "staging");
    assert_eq!(node["name"].as_str(), Some("NODE"));
    assert!(node["valueFrom"]["fieldRef"]["fieldPath"].as_str().unwrap().contains("pod-index"));
    let port = container["ports"][0]["containerPort"].as_integer().unwrap();
    let (name, domain) = (set["metadata"]["name"].as_str().unwrap(), spec["serviceName"].as_str().unwrap());
    let first = spec["ordinals"]["start"].as_integer().unwrap();
    let ordinals = first..first + spec["replicas"].as_integer().unwrap();
    let addresses: Vec<_> =
        ordinals.clone().map(|ordinal| format!("{name}-{ordinal}.{domain}:{port}")).collect();
    for (id, ordinal) in (1..).zip(ordinals) {
        let config = url.replace("$(NODE)", &ordinal.to_string()).parse::<Config>().unwrap();
        assert_eq!(config.servers, addresses);
        assert_eq!(config.cluster, "billing-staging");
        let own = config.node.unwrap();
        assert_eq!((own.id, own.listen), (id, Some(format!("0.0.0.0:{port}"))));
    }
}
