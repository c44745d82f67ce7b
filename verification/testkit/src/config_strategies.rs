//! Proptest strategies for arbitrary and hostile configuration values. A backend must either reject each
//! value with an explanation, or use it safely.

use std::time::Duration;

use proptest::prelude::*;

/// The pattern of a URL parameter's value.
const VALUE: &str = "[0-9]{0,22}(ms|s|m|h)?|((18446744073709551615|999999999|1000|1|0\\.5)(ns|ms|s|y)){1,3}|[ -~]{0,12}|\\PC{0,6}";

/// Ordinary and extreme durations.
pub fn duration() -> impl Strategy<Value = Duration> {
    prop_oneof![
        4 => (0u64..200_000).prop_map(Duration::from_millis),
        1 => (any::<u64>(), 0u32..1_000_000_000).prop_map(|(seconds, nanos)| Duration::new(seconds, nanos)),
        1 => Just(Duration::ZERO),
        1 => Just(Duration::from_nanos(1)),
        1 => Just(Duration::MAX),
    ]
}

/// Plausible backend URLs and arbitrary strings. `scheme` and `names` (of the parameters) are regular expressions.
pub fn url(scheme: &'static str, names: &'static str) -> impl Strategy<Value = String> {
    let parameter = (names, VALUE).prop_map(|(name, value)| format!("{name}={value}"));
    let url = (scheme, "[a-z0-9.:@,%\\[\\]/-]{0,30}", prop::collection::vec(parameter, 0..4))
        .prop_map(|(scheme, authority, query)| format!("{scheme}://{authority}?{}", query.join("&")));
    prop_oneof![url, any::<String>()]
}
