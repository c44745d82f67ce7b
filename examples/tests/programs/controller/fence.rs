//! A fence in an annotation. See `docs/guide/kubernetes.md`.

use election::FencingToken;
use kube::ResourceExt;

const TOKEN: &str = "example.com/fencing-token";

/// Puts `token` on the object. Returns `false` if a later leader has written the object.
pub(crate) fn fence(object: &mut impl ResourceExt, token: FencingToken) -> bool {
    let highest = object.annotations().get(TOKEN).and_then(|token| token.parse::<u64>().ok());
    if highest > Some(token.get()) {
        tracing::warn!("skipping {}: its {TOKEN} is higher than this leader's", object.name_any());
        return false;
    }
    object.annotations_mut().insert(TOKEN.to_owned(), token.get().to_string());
    true
}
