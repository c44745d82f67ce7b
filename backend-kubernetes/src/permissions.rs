//! [`Permissions`]: asks the API server up front which RBAC verbs are missing, so that a single error lists them all.

use std::sync::atomic::{AtomicBool, Ordering};

use election_core::{Error, ErrorKind, Result};
use http::Method;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::api::{Api, retry, with_json};
use crate::error::{error, is_foreign, is_throttled, is_transient};

/// The verbs that observers need on Leases.
const TO_READ: [&str; 2] = ["list", "watch"];
/// The additional verbs that candidates need on Leases.
const TO_WRITE: [&str; 3] = ["create", "update", "delete"];
/// The verbs that are needed on pods to label the leader's pod.
const TO_LABEL: [&str; 2] = ["list", "patch"];

pub(crate) struct Permissions {
    /// The namespace of the pod to label, if any.
    pods: Option<String>,
    /// Whether a pod owns the session Leases. If not, `delete` is required, because nothing else removes them.
    has_owner: bool,
    /// Whether a check has found all permissions granted. The check is then never repeated: if a permission
    /// is revoked later, the denied request's own error names the missing verb.
    complete: AtomicBool,
    is_skipped: AtomicBool,
    /// Lets concurrent campaigns share one check.
    checking: Mutex<()>,
}

/// The verbs that are missing on one resource.
struct Missing {
    verbs: Vec<&'static str>,
    rule: String,
}

impl Permissions {
    pub(crate) fn new(pods: Option<String>, has_owner: bool) -> Self {
        Self { pods, has_owner, complete: false.into(), is_skipped: false.into(), checking: Mutex::new(()) }
    }

    pub(crate) fn are_complete(&self) -> bool {
        self.complete.load(Ordering::Relaxed)
    }

    fn is_settled(&self) -> bool {
        self.are_complete() || self.is_skipped.load(Ordering::Relaxed)
    }

    /// Checks that this process may observe. If it may not, the error lists all verbs that a candidate would lack.
    pub(crate) async fn require_reading(&self, api: &Api) -> Result<()> {
        let missing = match self.missing(api).await {
            Err(error) if is_throttled(&error) => {
                self.skip(&error);
                return Ok(());
            }
            missing => missing?,
        };
        if missing[0].verbs.iter().any(|verb| TO_READ.contains(verb)) { refuse(&missing) } else { Ok(()) }
    }

    /// Checks that this process may campaign.
    pub(crate) async fn require_all(&self, api: &Api) -> Result<()> {
        if self.is_settled() {
            return Ok(());
        }
        // Limit the wait for the lock, so that a campaign fails in bounded time however many others are waiting here.
        let _checking = tokio::time::timeout(api.timeout, self.checking.lock()).await;
        if self.is_settled() {
            return Ok(());
        }
        match self.missing(api).await {
            // A priority level that queues requests throttles them by not responding. If the timeout means instead
            // that the server is down, the campaign's next request reports that.
            Err(error) if is_throttled(&error) || error.kind() == ErrorKind::Timeout => {
                self.skip(&error);
                Ok(())
            }
            missing => refuse(&missing?),
        }
    }

    /// Gives up the check, which only improves an error message. Lease requests may still succeed, because they
    /// can have a higher priority level. Repeating the check would delay them, because `Retry-After` pauses all
    /// requests of this coordinator.
    fn skip(&self, error: &Error) {
        self.is_skipped.store(true, Ordering::Relaxed);
        tracing::warn!(%error, "skipping the permission check: if a permission is missing, the request that needs it will fail");
    }

    /// Returns the missing verbs on Leases, followed by the missing verbs on pods if labelling is enabled.
    async fn missing(&self, api: &Api) -> Result<Vec<Missing>> {
        let review_all = || async {
            let verbs = [TO_READ.as_slice(), &TO_WRITE].concat();
            let mut missing =
                vec![review(api, ("coordination.k8s.io", "leases"), &api.namespace, &verbs).await?];
            if let Some(namespace) = &self.pods {
                missing.push(review(api, ("", "pods"), namespace, &TO_LABEL).await?);
            }
            Ok(missing)
        };
        let policy = retry(api.timeout).retry_if(|error| is_transient(error) && !is_throttled(error));
        let mut missing = policy.run(review_all).await?;
        let leases = &mut missing[0];
        if self.has_owner && leases.verbs == ["delete"] {
            leases.verbs.clear();
            tracing::warn!(
                "the `delete` permission is missing, so the Leases of ended sessions accumulate until this pod is \
                 deleted: bind this user to a Role with {}",
                leases.rule
            );
        }
        self.complete.fetch_or(refuse(&missing).is_ok(), Ordering::Relaxed);
        Ok(missing)
    }
}

async fn review(
    api: &Api,
    (group, resource): (&str, &str),
    namespace: &str,
    needed: &[&'static str],
) -> Result<Missing> {
    let mut verbs = Vec::new();
    for &verb in needed {
        let attributes =
            json!({ "group": group, "resource": resource, "namespace": namespace, "verb": verb });
        let body = json!({ "spec": { "resourceAttributes": attributes } });
        let request =
            with_json(Method::POST, "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &body);
        // By default every user may request an access review. If an administrator has disabled that, assume that
        // the verb is allowed: the real requests will report any denial.
        let review: Option<Value> = match api.send_unless(&[403, 404], "check permissions", request).await {
            Err(error) if is_foreign(&error) => None,
            review => review?,
        };
        if review.is_some_and(|review| review["status"]["allowed"] == false) {
            verbs.push(verb);
        }
    }
    let mut rule = format!(
        "{{apiGroups: [{group:?}], resources: [{resource}], verbs: [{}]}} in namespace {namespace}",
        verbs.join(", ")
    );
    if !verbs.is_empty() {
        api.check_ready().await.map_err(|error| error.with_source(format!("access denied for {rule}")))?;
        if is_restricted_by_name(api, resource, namespace, &verbs).await {
            rule += " (an existing rule covers only named objects: remove `resourceNames` from it)";
        }
    }
    Ok(Missing { verbs, rule })
}

/// Returns whether a rule with `resourceNames` grants one of `verbs`, or `false` if the rules cannot be listed.
async fn is_restricted_by_name(api: &Api, resource: &str, namespace: &str, verbs: &[&str]) -> bool {
    let body = json!({ "spec": { "namespace": namespace } });
    let request = with_json(Method::POST, "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", &body);
    let Ok(Some(review)) = api.send_unless::<Value>(&[403, 404], "list the rules", request).await else {
        return false;
    };
    let has = |list: &Value, name: &str| list.as_array().into_iter().flatten().any(|v| v == name || v == "*");
    review["status"]["resourceRules"].as_array().into_iter().flatten().any(|rule| {
        rule["resourceNames"][0].is_string()
            && has(&rule["resources"], resource)
            && verbs.iter().any(|&verb| has(&rule["verbs"], verb))
    })
}

fn refuse(missing: &[Missing]) -> Result<()> {
    let rules: Vec<_> = missing.iter().filter(|one| !one.verbs.is_empty()).map(|one| &*one.rule).collect();
    if rules.is_empty() {
        return Ok(());
    }
    let rules = rules.join(" and ");
    Err(error(
        ErrorKind::PermissionDenied,
        format!("RBAC permissions are missing: bind this user to a Role with {rules}"),
    ))
}
