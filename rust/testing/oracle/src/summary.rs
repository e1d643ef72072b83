//! The result of a comparison.

use std::fmt;

/// A way in which a cluster can differ from one limiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A request was denied although everything the cluster had admitted left room for it.
    WrongDenial,
    /// A counter went further over its limit than the admitting member reported it could.
    Excess,
    /// Remaining counts hits that nobody admitted or that have expired.
    RemainingTooLow,
    /// Remaining omits hits that should have been replicated.
    RemainingTooHigh,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Kind; 4] = [
        Kind::WrongDenial,
        Kind::Excess,
        Kind::RemainingTooLow,
        Kind::RemainingTooHigh,
    ];

    /// The name used in reports.
    pub fn name(self) -> &'static str {
        match self {
            Kind::WrongDenial => "wrong-denial",
            Kind::Excess => "excess-above-bound",
            Kind::RemainingTooLow => "remaining-too-low",
            Kind::RemainingTooHigh => "remaining-too-high",
        }
    }
}

/// One wrong answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What is wrong.
    pub kind: Kind,
    /// The member that answered.
    pub member: usize,
    /// When the request was sent.
    pub at_ns: u64,
    /// The counter and its figures.
    pub detail: String,
}

/// How a cluster compares with one limiter.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Summary {
    /// Requests answered.
    pub requests: u64,
    /// Requests that the cluster admitted.
    pub admitted: u64,
    /// Requests that one limiter admits of the same arrivals.
    pub ideal: u64,
    /// The furthest that an admission took a counter over its limit, in hits.
    pub peak_excess: f64,
    /// The bound reported for that admission.
    pub bound_at_peak: u64,
    /// Wrong answers, oldest first.
    pub findings: Vec<Finding>,
}

impl Summary {
    /// The findings of one kind.
    pub fn of(&self, kind: Kind) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(move |found| found.kind == kind)
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "admitted {} of {}, one limiter {}; peak excess {:.1}, reported bound {}",
            self.admitted, self.requests, self.ideal, self.peak_excess, self.bound_at_peak
        )?;
        for kind in Kind::ALL {
            if let Some(first) = self.of(kind).next() {
                let count = self.of(kind).count();
                write!(f, "; {count} x {} ({})", kind.name(), first.detail)?;
            }
        }
        Ok(())
    }
}
