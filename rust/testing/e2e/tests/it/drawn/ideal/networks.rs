//! The bans and exemptions of networks. Follows the `ban` clauses.

use super::Ideal;
use super::select::{Check, is_in};
use crate::drawn::policy::Term;
use crate::drawn::scenario::{Port, Request, Standing};

/// One that is active.
#[derive(Clone, Debug)]
pub(in crate::drawn) struct Given {
    /// `ADDRESS/LENGTH`, with any host bits.
    network: String,
    pub(in crate::drawn) standing: Standing,
    pub(super) term: Term,
}

impl Given {
    fn length(&self) -> u32 {
        let (_, length) = self.network.split_once('/').unwrap();
        length.parse().unwrap()
    }

    fn is_of(&self, network: &str) -> bool {
        let (address, length) = network.split_once('/').unwrap();
        length.parse() == Ok(self.length()) && is_in(address, &self.network)
    }
}

impl Ideal {
    pub(super) fn give_network(&mut self, network: &str, standing: Standing, term: Option<Term>) {
        self.networks
            .retain(|own| own.standing != standing || !own.is_of(network));
        if let Some(term) = term {
            self.networks.push(Given {
                network: network.to_owned(),
                standing,
                term,
            });
        }
    }

    /// That of the narrowest network, and the latest of those.
    pub(super) fn standing_of_address(&self, address: &str) -> Option<Standing> {
        let around = self
            .networks
            .iter()
            .filter(|own| is_in(address, &own.network));
        Some(around.max_by_key(|own| own.length())?.standing)
    }

    /// What an operator has given a request's key or its client. A ban of either comes first.
    pub(in crate::drawn) fn by_hand(&self, request: &Request, check: &Check) -> Option<Standing> {
        let of_key = self.counter(check).and_then(|own| own.by_hand.last());
        let of_key = of_key.map(|(standing, _)| *standing);
        // Such a call has no address.
        if request.is_for_site && request.port == Some(Port::Json) {
            return of_key;
        }
        match self.standing_of_address(&request.client.address) {
            Some(Standing::Ban) => Some(Standing::Ban),
            of_client => of_key.or(of_client),
        }
    }
}
