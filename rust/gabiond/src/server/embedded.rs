//! A member with its JSON and admin ports, as one of several in a process.
//!
//! Unlike [`super::run`], it leaves signals to its caller, watches no file and tells systemd
//! nothing. It serves until the event loop is dropped.

use std::sync::Arc;

use tokio::sync::watch;

use super::{ServeError, admin_gate, announce, json_gate, serve_http, write_logs};
use crate::config::Config;
use crate::member::Member;
use crate::{admin, json};

pub(crate) struct Embedded {
    pub(crate) member: Arc<Member>,
    /// The JSON port closes when this is dropped.
    _stop: watch::Sender<bool>,
}

impl Embedded {
    pub(crate) async fn start(config: Config) -> Result<Self, ServeError> {
        let admin = admin_gate(&config)?;
        let json = json_gate(&config)?;
        let body_bytes = config.server.max_request_bytes;
        let member = Arc::new(Member::start(config)?);
        member.runtime().respond_for(&member);
        announce(&member, [None, admin.as_ref(), json.as_ref(), None], None).await?;
        tokio::spawn(write_logs(Arc::clone(&member)));
        let (stop, stopped) = watch::channel(false);
        if let Some(gate) = json {
            json::serve(gate, &member, body_bytes, &stopped);
        }
        if let Some(gate) = admin {
            serve_http(gate, admin::router(Arc::clone(&member)));
        }
        Ok(Self {
            member,
            _stop: stop,
        })
    }
}
