//! The JavaScript bindings of [`Session`]. They only rename and convert; `web/src/bridge.d.ts`
//! documents them.

use wasm_bindgen::prelude::*;

use crate::error::{BridgeError, to_json};
use crate::rules::{self, RuleFault, RuleInfo};
use crate::session::Session;

fn js_error(error: BridgeError) -> JsError {
    JsError::new(&error.to_string())
}

/// Converts a JavaScript number, dropping fractions and clamping at 0.
#[allow(clippy::cast_possible_truncation)] // the cast saturates
fn to_u64(number: f64) -> u64 {
    number.max(0.0) as u64
}

#[derive(serde::Serialize)]
#[serde(untagged)]
enum RuleCheck<'r> {
    Good { ok: bool, rules: Vec<&'r RuleInfo> },
    Bad { ok: bool, faults: &'r [RuleFault] },
}

/// Parses rules. Returns them, or all their errors, as JSON.
#[wasm_bindgen(js_name = checkRules)]
pub fn check_rules(text: &str, members: u32) -> String {
    let members = usize::try_from(members).unwrap_or(1).max(1);
    match rules::read(text, members) {
        Ok(parsed) => to_json(&RuleCheck::Good {
            ok: true,
            rules: parsed.iter().map(|parsed| &parsed.info).collect(),
        }),
        Err(faults) => to_json(&RuleCheck::Bad {
            ok: false,
            faults: &faults,
        }),
    }
}

/// JSON list of all presets.
///
/// # Errors
/// None in a build that passed its tests.
#[wasm_bindgen]
pub fn presets() -> Result<String, JsError> {
    let list = crate::presets::list().map_err(js_error)?;
    Ok(to_json(&list))
}

/// The run of a preset, as JSON.
///
/// # Errors
/// When there is none of that name.
#[wasm_bindgen(js_name = presetRun)]
pub fn preset_run(id: &str) -> Result<String, JsError> {
    crate::presets::text(id)
        .map(str::to_owned)
        .map_err(js_error)
}

/// A simulation, as JavaScript sees it.
#[wasm_bindgen]
pub struct Simulator {
    session: Session,
}

#[wasm_bindgen]
impl Simulator {
    /// Loads a run from JSON, at time 0.
    ///
    /// # Errors
    /// The run is invalid.
    #[wasm_bindgen(constructor)]
    pub fn new(json: &str) -> Result<Simulator, JsError> {
        let session = Session::new(json).map_err(js_error)?;
        Ok(Simulator { session })
    }

    /// See [`Session::info`].
    pub fn info(&self) -> String {
        self.session.info()
    }

    /// Time, nanoseconds.
    #[wasm_bindgen(js_name = nowNs)]
    pub fn now_ns(&mut self) -> f64 {
        self.session.live().now_ns() as f64
    }

    /// Advances time, and returns the new time.
    pub fn step(&mut self, by_ns: f64, most_events: f64) -> f64 {
        let live = self.session.live();
        live.step(to_u64(by_ns), to_u64(most_events)) as f64
    }

    /// Runs one round of gossip, and returns the new time.
    #[wasm_bindgen(js_name = stepRound)]
    pub fn step_round(&mut self) -> f64 {
        self.session.live().step_round() as f64
    }

    /// Moves towards `to_ns` by at most `most_events` events, and returns the new time.
    pub fn seek(&mut self, to_ns: f64, most_events: f64) -> f64 {
        let live = self.session.live();
        live.seek(to_u64(to_ns), to_u64(most_events)) as f64
    }

    /// Removes the recorded future events.
    #[wasm_bindgen(js_name = forgetLater)]
    pub fn forget_later(&mut self) {
        self.session.live().forget_later();
    }

    /// Executes a command now.
    ///
    /// # Errors
    /// The command is invalid.
    pub fn command(&mut self, json: &str) -> Result<String, JsError> {
        self.session.command(json).map_err(js_error)
    }

    /// See [`Session::frames`].
    pub fn frames(&mut self) -> Vec<f64> {
        self.session.frames()
    }

    /// See [`Session::merges`].
    pub fn merges(&mut self) -> Vec<f64> {
        self.session.merges()
    }

    /// See [`Session::verdicts`].
    pub fn verdicts(&mut self) -> Vec<f64> {
        self.session.verdicts()
    }

    /// See [`Session::focus`].
    pub fn focus(&mut self, rule: u16, key: u32) {
        self.session.focus(rule, key);
    }

    /// See [`Session::members`].
    pub fn members(&self) -> Vec<f64> {
        self.session.members()
    }

    /// See [`Session::cluster`].
    pub fn cluster(&self) -> Vec<f64> {
        self.session.cluster()
    }

    /// See [`Session::cluster_of`].
    #[wasm_bindgen(js_name = clusterOf)]
    pub fn cluster_of(&self, rule: u16) -> Vec<f64> {
        self.session.cluster_of(rule)
    }

    /// See [`Session::cuts`].
    pub fn cuts(&self) -> Vec<f64> {
        self.session.cuts()
    }

    /// See [`Session::links_of`].
    #[wasm_bindgen(js_name = linksOf)]
    pub fn links_of(&self, member: u32) -> String {
        self.session
            .links_of(usize::try_from(member).unwrap_or(usize::MAX))
    }

    /// See [`Session::run_json`].
    pub fn run(&self) -> String {
        self.session.run_json()
    }

    /// See [`Session::scenario`].
    pub fn scenario(&self) -> String {
        self.session.scenario()
    }

    /// See [`Session::violations`].
    pub fn violations(&self) -> String {
        self.session.violations()
    }

    /// See [`Session::trace`].
    pub fn trace(&self) -> String {
        self.session.trace()
    }
}
