//! [`Candidate`] and the validated names: [`ElectionName`] and [`CandidateId`].

pub(crate) mod health;

use std::borrow::Borrow;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tokio::sync::watch;

use crate::candidate::health::Health;
use crate::error::{Error, ErrorKind, Operation};
use crate::util::random::random;

/// The maximum length of an [`ElectionName`] or [`CandidateId`], in bytes.
pub const MAX_NAME_BYTES: usize = 128;

/// The maximum size of a candidate's value, in bytes (64 KiB).
pub const MAX_VALUE_BYTES: usize = 64 * 1024;

fn is_allowed(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')
}

fn check_name(field: &str, name: &str) -> Result<(), Error> {
    let invalid = |why: String| Error::new(ErrorKind::InvalidConfig, Operation::Configure).with_message(why);
    if name.is_empty() {
        return Err(invalid(format!(
            "{field} is empty: use 1 to {MAX_NAME_BYTES} bytes of `[A-Za-z0-9._-]`"
        )));
    }
    if name.len() > MAX_NAME_BYTES {
        return Err(invalid(format!(
            "{field} has {} bytes, the limit is {MAX_NAME_BYTES}: shorten {:?}…",
            name.len(),
            name.chars().take(32).collect::<String>()
        )));
    }
    if let Some(bad) = name.chars().find(|c| !is_allowed(*c)) {
        return Err(invalid(format!("{field} {name:?} contains {bad:?}: only `[A-Za-z0-9._-]` is allowed")));
    }
    if name.starts_with('.') {
        return Err(invalid(format!("{field} {name:?} starts with '.': start it with a letter or a digit")));
    }
    Ok(())
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident, $field:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Validates a name.
            ///
            /// # Errors
            /// [`ErrorKind::InvalidConfig`] if the name is empty, longer than [`MAX_NAME_BYTES`], starts with
            /// `.` or contains anything but `[A-Za-z0-9._-]`.
            pub fn new(name: impl AsRef<str>) -> Result<Self, Error> {
                check_name($field, name.as_ref())?;
                Ok(Self(name.as_ref().into()))
            }

            /// Returns the name as a string slice.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        /// Validates the name.
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Self::new(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl FromStr for $name {
            type Err = Error;

            fn from_str(s: &str) -> Result<Self, Error> {
                Self::new(s)
            }
        }
    };
}

name_type! {
    /// The name of an election: 1–128 bytes of `[A-Za-z0-9._-]`, not starting with a dot.
    ///
    /// On etcd and ZooKeeper, the root path of all elections (`/election` by default) is a setting of the backend.
    ///
    /// A name in a configuration file is validated when it is deserialised:
    ///
    /// ```
    /// # use election_core::ElectionName;
    /// # use serde::{Deserialize, de::value::{Error, StrDeserializer}};
    /// # let read = |text| ElectionName::deserialize(StrDeserializer::<Error>::new(text));
    /// assert_eq!(read("billing").unwrap().as_str(), "billing");
    /// assert!(read("a/b").is_err());
    /// ```
    ElectionName, "election name"
}

name_type! {
    /// The name of a candidate: 1–128 bytes of `[A-Za-z0-9._-]`, not starting with a dot.
    ///
    /// The id is informational and need not be unique. Each candidacy has its own record in the coordination service,
    /// so two processes that share an id by mistake still elect a single leader.
    CandidateId, "candidate id"
}

impl ElectionName {
    /// Returns `.PURPOSE.NAME`, the name of an internal election that accompanies this election. Users' names
    /// cannot start with a dot, so they never collide with it.
    pub(crate) fn hidden(&self, purpose: &str) -> Self {
        let mut name = format!(".{purpose}.{self}");
        // After truncation, elections with a long common prefix share one internal election.
        name.truncate(MAX_NAME_BYTES);
        Self(name.into())
    }
}

impl From<CandidateId> for Candidate {
    fn from(id: CandidateId) -> Self {
        Self { id, value: Bytes::new(), preferences: None }
    }
}

/// A participant in an election: a human-readable id, and an opaque value such as the process's address.
///
/// ```
/// use election_core::Candidate;
/// let candidate = Candidate::new("worker-1")?.with_value("10.0.0.7:8080")?;
/// assert_eq!(candidate.value().as_ref(), b"10.0.0.7:8080");
/// # Ok::<(), election_core::Error>(())
/// ```
///
/// [`Candidate::default`] generates an id that is unique to this process.
///
/// Two candidates are equal if they have the same id, value and priority, and both or neither preempt.
#[derive(Debug, Clone)]
pub struct Candidate {
    id: CandidateId,
    value: Bytes,
    /// `None` until a preference is set. This keeps the struct small, because each leadership stores a copy.
    preferences: Option<Arc<Preferences>>,
}

#[derive(Debug, Clone, Default)]
struct Preferences {
    priority: u64,
    preempt_after: Option<Duration>,
    health: Option<Health>,
    is_unyielding: bool,
    is_managed: bool,
    values: Option<watch::Receiver<Bytes>>,
}

/// Creates a candidate for this process, with an empty value.
///
/// The id consists of the host name, the process id and six random hexadecimal digits, as in
/// `web-0-1-9f3a61`. Every call in a process returns the same id. The random digits distinguish containers
/// that have the same host name and process id.
impl Default for Candidate {
    fn default() -> Self {
        static PARTS: LazyLock<(String, u64)> = LazyLock::new(|| (host_name(), random() % (1 << 24)));
        let (host, random) = &*PARTS;
        CandidateId(format!("{}-{}-{random:06x}", host_label(host), std::process::id()).into()).into()
    }
}

#[cfg(unix)]
fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(windows)]
fn host_name() -> String {
    std::env::var("COMPUTERNAME").unwrap_or_default()
}

/// Converts a host name into a valid id prefix: drops the domain and invalid characters, and keeps at most 64
/// bytes.
fn host_label(host: &str) -> String {
    let label = host.chars().take_while(|c| *c != '.').filter(|c| is_allowed(*c));
    let label: String = label.skip_while(|c| *c == '-').take(64).collect();
    if label.is_empty() { "host".into() } else { label }
}

impl PartialEq for Candidate {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && self.value == other.value && self.attributes() == other.attributes()
    }
}

impl Eq for Candidate {}

impl Hash for Candidate {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.id, &self.value).hash(state);
    }
}

impl Candidate {
    /// Creates a candidate with an empty value.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`] if the id is invalid (see [`CandidateId::new`]).
    pub fn new(id: impl AsRef<str>) -> Result<Self, Error> {
        CandidateId::new(id).map(Self::from)
    }

    /// Sets the value that observers see while this candidate leads.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`] if the value has more than [`MAX_VALUE_BYTES`].
    pub fn with_value(mut self, value: impl Into<Bytes>) -> Result<Self, Error> {
        let value = value.into();
        if value.len() > MAX_VALUE_BYTES {
            return Err(Error::new(ErrorKind::InvalidConfig, Operation::Configure).with_message(format!(
                "the value of candidate {:?} has {} bytes, the limit is {MAX_VALUE_BYTES}: \
                 store the data elsewhere, and put only its location in the value",
                self.id,
                value.len()
            )));
        }
        self.value = value;
        Ok(self)
    }

    /// Sets the priority. The default is 0.
    ///
    /// The waiting candidate with the highest priority becomes the next leader. Candidates with equal
    /// priorities are elected in order of arrival.
    ///
    /// A priority takes effect once the candidate has waited for one TTL. The candidate then asks the waiting
    /// candidates that precede it and have a lower priority to move to the back of the queue. Because the
    /// queue is sorted in advance, priorities never delay a failover. Candidates of third-party clients, such
    /// as `etcdctl elect`, keep their places.
    #[must_use]
    pub fn with_priority(mut self, priority: u64) -> Self {
        self.preferences_mut().priority = priority;
        self
    }

    /// Lets this candidate ask a leader with a lower [priority](Self::with_priority) to
    /// [step down](crate::StepDown::Preempted). By default, priorities do not affect the current leader.
    ///
    /// The candidate sends the request once it has been next in the queue for the duration `after`, and has
    /// waited for at least one TTL in total.
    ///
    /// If the work of a preempting candidate keeps failing, the candidate interrupts a healthy leader
    /// repeatedly. A longer `after` only makes this less frequent. To prevent it, mark the candidate
    /// [unfit](Self::with_health) while its work would fail, or use a priority without preemption.
    #[must_use]
    pub fn with_preemption(mut self, after: Duration) -> Self {
        self.preferences_mut().preempt_after = Some(after);
        self
    }

    /// Attaches a [`Health`]. While `health` reports the application as unfit, the candidate stays out of the
    /// queue. If the candidate leads, it is asked to step down.
    #[must_use]
    pub fn with_health(mut self, health: Health) -> Self {
        self.preferences_mut().health = Some(health);
        self
    }

    fn preferences_mut(&mut self) -> &mut Preferences {
        Arc::make_mut(self.preferences.get_or_insert_default())
    }

    pub(crate) fn values(&self) -> Option<watch::Receiver<Bytes>> {
        self.preferences.as_ref()?.values.clone()
    }

    /// Returns the candidate's [priority](Self::with_priority).
    #[must_use]
    pub fn priority(&self) -> u64 {
        self.preferences.as_ref().map_or(0, |preferences| preferences.priority)
    }

    /// Returns the candidate's settings, such as its priority, encoded as a string. A backend stores this
    /// string in the candidate's record, next to the id and the value, and later passes it to
    /// [`CandidateStatus::with_key`](crate::CandidateStatus::with_key). The string has at most 64 bytes of
    /// `[a-z0-9=,]`, and is empty by default.
    #[doc(hidden)]
    #[must_use]
    pub fn attributes(&self) -> String {
        let Some(own) = &self.preferences else { return String::new() };
        let attributes = [
            (own.priority > 0).then(|| format!("priority={}", own.priority)),
            own.preempt_after.map(|_| "preempts".into()),
            own.is_unyielding.then(|| "unyielding".into()),
            own.is_managed.then(|| "managed".into()),
        ];
        attributes.into_iter().flatten().collect::<Vec<_>>().join(",")
    }

    /// Returns the candidate's id.
    #[must_use]
    pub fn id(&self) -> &CandidateId {
        &self.id
    }

    /// Returns the candidate's value.
    #[must_use]
    pub fn value(&self) -> &Bytes {
        &self.value
    }
}

/// The settings of a [`Candidate`] that only recipes use.
pub trait CandidateExt {
    /// Gives the candidate the highest possible priority, so that no other candidate overtakes or preempts
    /// it. The candidate itself does not preempt a leader.
    #[must_use]
    fn with_top_priority(self) -> Self;

    /// Makes the candidate ignore all requests to give up its place in the queue or its leadership, including
    /// those from [`request_turn`](crate::recipe::request_turn).
    #[must_use]
    fn unyielding(self) -> Self;

    /// Marks the candidate as managed by a recipe, which alone decides when the leadership moves. Transfers
    /// are refused while the candidate leads.
    #[must_use]
    fn managed(self) -> Self;

    /// Keeps the value in the candidate's record up to date with `values` while the candidate waits. Each
    /// value must have at most [`MAX_VALUE_BYTES`].
    #[must_use]
    fn with_values(self, values: watch::Receiver<Bytes>) -> Self;

    /// Returns the [`Health`] that was passed to [`Candidate::with_health`].
    fn health(&self) -> Option<&Health>;

    /// Returns the duration that was passed to [`Candidate::with_preemption`].
    fn preempt_after(&self) -> Option<Duration>;

    /// Waits until the candidate's [`Health`] has been fit for the whole of its `hold_down` time.
    ///
    /// # Cancel safety
    /// Cancel safe.
    fn fit(&self) -> impl Future<Output = ()> + Send;

    /// Waits until the candidate is unfit, and returns the reason.
    ///
    /// # Cancel safety
    /// Cancel safe.
    fn unfit(&self) -> impl Future<Output = String> + Send;
}

impl CandidateExt for Candidate {
    fn with_top_priority(mut self) -> Self {
        self.preferences_mut().preempt_after = None;
        self.with_priority(u64::MAX)
    }

    fn unyielding(mut self) -> Self {
        self.preferences_mut().is_unyielding = true;
        self
    }

    fn managed(mut self) -> Self {
        self.preferences_mut().is_managed = true;
        self
    }

    fn with_values(mut self, values: watch::Receiver<Bytes>) -> Self {
        self.preferences_mut().values = Some(values);
        self
    }

    fn health(&self) -> Option<&Health> {
        self.preferences.as_ref()?.health.as_ref()
    }

    fn preempt_after(&self) -> Option<Duration> {
        self.preferences.as_ref()?.preempt_after
    }

    async fn fit(&self) {
        if let Some(health) = self.health() {
            health.fit().await;
        }
    }

    async fn unfit(&self) -> String {
        match self.health() {
            Some(health) => health.unfit().await,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_id_is_valid_on_any_host() {
        let long = "x".repeat(255);
        for (host, label) in [
            ("web-0.example.org", "web-0"),
            ("(none)", "none"),
            ("", "host"),
            ("計算機", "host"),
            ("é-1", "1"),
            (&long, &long[..64]),
        ] {
            assert_eq!(host_label(host), label);
        }
        let own = Candidate::default();
        assert_eq!(Candidate::new(own.id()).unwrap(), Candidate::default());
        let (start, random) = own.id().as_str().rsplit_once('-').unwrap();
        assert!(start.ends_with(&format!("-{}", std::process::id())) && random.len() == 6, "{own:?}");
    }
}
