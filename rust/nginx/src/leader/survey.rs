//! Lets any worker ask the peers for their busiest keys, through the worker that runs the driver.
//!
//! The asking worker puts the question into the [`Mailbox`] and waits on a background thread. The
//! callbacks here answer the peers' surveys, and leave out `local` rules, which count on this
//! instance alone.

use std::sync::Arc;

use gabion_admin::survey::{Asked, Question};
use gabion_admin::{api as admin, survey};
use gabion_driver::DriverHandle;

use crate::admin::Site;
use crate::leader::mailbox::Mailbox;

/// A question as a JSON array in the mailbox: the hash that names a rule's counters (`None` for all
/// rules), the most keys for one rule, the most keys in all, and the *inquiry*, which encodes
/// whatever else the page asks of peers. An admin write is an array of two elements, so it never
/// parses as this.
type Message = (Option<u64>, u8, u8, Vec<u8>);

/// The question in a message of the mailbox. `None` if the message is an admin write.
pub(crate) fn question_in(message: &str) -> Option<Asked> {
    let (counters, per_rule, most, inquiry) = serde_json::from_str::<Message>(message).ok()?;
    let question = Question {
        counters,
        per_rule,
        most,
    };
    Some(Asked { question, inquiry })
}

/// Asks the peers, and encodes their answers for the mailbox. The text is `null` if the driver
/// could not take the survey.
pub(crate) async fn answer(driver: Arc<DriverHandle>, asked: Asked) -> String {
    let taken = driver.survey(asked.question, asked.inquiry).await;
    taken.map_or("null".into(), |taken| {
        survey::encode(taken, Mailbox::MESSAGE_BYTES)
    })
}

impl Site {
    /// Has a driver answer the inquiries of its peers, but not about `local` rules.
    pub(crate) fn respond_through(&self, driver: &DriverHandle) {
        let Some(hasher) = self.hasher.clone() else {
            return;
        };
        let rules = self.catalog.rules.iter();
        let local = rules.filter(|rule| self.settings.is_local(&rule.rule.name, rule.zone));
        let local = local.map(|rule| rule.rule.name.clone()).collect();
        let site = self.clone();
        // `room` is roughly the most bytes that the response may have.
        driver.set_responder(Arc::new(Box::new(move |inquiry, room| {
            admin::inquiry::respond(&site.member(&site.view()), &hasher, &local, inquiry, room)
        })));
    }

    /// Has a driver tell its peers this instance's busiest keys, but not those of `local` rules.
    /// `None` if no keys are sampled.
    pub(crate) fn report_to(&self, driver: &DriverHandle) -> Option<()> {
        let rules = self.catalog.rules.iter();
        let local = rules.filter(|rule| self.settings.is_local(&rule.rule.name, rule.zone));
        let local = local.map(|rule| rule.identity.short()).collect();
        let samples = &self.shared.as_ref()?.samples;
        driver.set_reporter(survey::reporter(samples, self.hasher.as_ref()?, local)?);
        Some(())
    }
}

#[cfg(feature = "ngx-module")]
mod asking {
    use std::time::Duration;

    use gabion_admin::api::{Request, Response};
    use gabion_admin::reader::Reader;
    use gabion_admin::survey::{Asked, Survey};
    use gabion_admin::{api as admin, survey};
    use gabion_driver::monotonic_now;

    use super::{Mailbox, Message, Site};

    /// How often the mailbox is checked for the answer.
    const POLL: Duration = Duration::from_millis(10);

    /// Blocks until the leader answers. `None` if the mailbox is full or no answer comes in time.
    fn ask(mailbox: &Mailbox, Asked { question, inquiry }: Asked) -> Option<Survey> {
        let message: Message = (question.counters, question.per_rule, question.most, inquiry);
        let ticket =
            mailbox.send_survey(&serde_json::to_string(&message).ok()?, monotonic_now())?;
        while !ticket.has_expired(monotonic_now()) {
            std::thread::sleep(POLL);
            if let Some(text) = mailbox.collect(ticket) {
                return survey::decode(&text);
            }
        }
        None
    }

    impl Site {
        /// As [`Site::read`], with what this reader may see.
        pub(crate) fn read_as(&self, request: &Request, reader: Reader) -> Response {
            admin::read_surveyed(
                &self.member(&self.view()),
                request,
                &Survey::default(),
                reader,
            )
        }

        /// As [`Site::read_as`], with the peers' keys. Blocks while they are asked.
        pub(crate) fn read_surveyed(&self, request: &Request, reader: Reader) -> Response {
            let question = admin::question(&self.member(&self.view()), request);
            let survey = match (self.mailbox(), question) {
                (Some(mailbox), Some(question)) if self.settings.gossip_bind().is_some() => {
                    ask(mailbox, question)
                }
                // There is nobody to ask, or the page needs nothing from peers.
                _ => Some(Survey::default()),
            };
            // A new view, since the wait may have taken seconds.
            let view = self.view();
            let member = self.member(&view);
            let survey = survey.unwrap_or_else(|| survey::unanswered(&member));
            admin::read_surveyed(&member, request, &survey, reader)
        }
    }
}
