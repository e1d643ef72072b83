//! Checks that can wait for the owners of exact keys.

use std::ops::Deref;

use smallvec::SmallVec;

use super::request::{Attributes, Pass};
use super::{entries, Decision, Limiter};
use crate::exact::Permit;
use crate::pipeline::Entry;

/// The status that is charged for a request whose client hung up, as nginx logs it.
const CLIENT_CLOSED: u16 = 499;

/// Names and values that outlive the caller's.
pub(crate) type Owned = Vec<(Vec<u8>, Vec<u8>)>;

/// The result of [`Limiter::check_async`]. It dereferences to its [`Decision`].
///
/// Until it is finished or dropped, the request counts against exact rules that have
/// `charge: {after: response}`.
#[must_use = "a check limits nothing unless its result is used"]
pub struct Admission<'l> {
    decision: Decision<'l>,
    late: Option<LateCharge>,
}

impl Admission<'_> {
    /// Charges the rules with `charge: {after: response}` for a response with this HTTP status.
    /// Dropping the admission instead charges them for status 499, a client that hung up.
    pub fn finish(mut self, status: u16) {
        self.late.iter_mut().for_each(|late| late.status = status);
    }
}

impl<'l> Deref for Admission<'l> {
    type Target = Decision<'l>;

    fn deref(&self) -> &Decision<'l> {
        &self.decision
    }
}

impl std::fmt::Debug for Admission<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.decision.fmt(f)
    }
}

/// Charges the rules with `charge: {after: response}` when it is dropped, however the request ends.
pub(crate) struct LateCharge {
    limiter: Limiter,
    descriptors: Vec<Owned>,
    permit: Option<Permit>,
    pub(crate) status: u16,
}

impl LateCharge {
    pub(crate) fn new(limiter: &Limiter, descriptors: Vec<Owned>, permit: Option<Permit>) -> Self {
        Self {
            limiter: limiter.clone(),
            descriptors,
            permit,
            status: CLIENT_CLOSED,
        }
    }
}

impl Drop for LateCharge {
    fn drop(&mut self) {
        let all = self.descriptors.iter();
        let all = all.map(|each| each.iter().map(|(key, value)| (&**key, &**value)).collect());
        (self.limiter.0).charge_response(all.collect(), self.status, self.permit.as_mut());
    }
}

impl Limiter {
    /// As [`Limiter::check`], but asks each key's owner for the rules with `pace: exact` or
    /// `paced`. That takes a round trip, unless the key is known to be exhausted. If an owner does
    /// not answer in time, this decides locally. Needs a tokio runtime with timers.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(async {
    /// let limiter = gabion::Limiter::builder("limits:
    /// - {name: login, domain: app, match: request, descriptors: [{key: user}], rate: 5r/h,
    ///    pace: exact, charge: {after: response, status: [401]}}")
    /// .build()?;
    /// let attempt = limiter.check_async(&[("user", "ann")]).await;
    /// assert!(attempt.is_allowed());
    /// attempt.finish(401);
    /// assert_eq!(limiter.check_async(&[("user", "ann")]).await.remaining(), Some(4));
    /// # Ok::<(), gabion::Error>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub async fn check_async(&self, attributes: &[(&str, impl AsRef<[u8]>)]) -> Admission<'_> {
        self.check_descriptors_async(&[attributes], 1).await
    }

    /// [`Limiter::check_descriptors`] in the manner of [`Limiter::check_async`].
    pub async fn check_descriptors_async(
        &self,
        descriptors: &[&[(&str, impl AsRef<[u8]>)]],
        hits: u64,
    ) -> Admission<'_> {
        let decide = |pass: Pass<'_>| {
            let all: SmallVec<[_; 4]> = descriptors.iter().map(|each| entries(each)).collect();
            let all: SmallVec<[_; 4]> = all.iter().map(|each| Attributes::of(each)).collect();
            self.0.decide_in(&all, hits, pass)
        };
        let (mut claims, mut permit) = (Vec::new(), None);
        let mut decision = decide(Pass::First(&mut claims));
        if !claims.is_empty() {
            let permit = permit.insert(self.0.owners().acquire(claims).await);
            decision = decide(Pass::Second(permit));
        }
        let own = |(key, value): Entry<'_>| (key.to_vec(), value.to_vec());
        let owned = descriptors.iter();
        let owned = owned.map(|each| entries(each).into_iter().map(own).collect());
        let late = decision.charges_response();
        let late = late.then(|| LateCharge::new(self, owned.collect(), permit));
        Admission { decision, late }
    }
}
