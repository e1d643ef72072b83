//! The [`Subject`] trait, which lets one implementation decide both HTTP requests and stream
//! sessions. The defaults of its methods are those of a session, which has no redirects, headers or
//! error pages.

use std::net::IpAddr;

use ngx::ffi::ngx_connection_t;

use super::conf::{LocConf, Ready};
use super::handle::Handle;
use super::log::Log;
use super::pool::Pool;
use super::text::Text;
use crate::request::reported::Upstream;

/// A handle that is valid during one callback. What lives for `'r` outlives the subject.
pub(super) trait Subject<'r>: Copy + 'r {
    /// The start of the log line for a rejection.
    const LIMITING: &'static str;

    /// What [`Subject::wake`] needs.
    type Suspended: Copy + 'r;

    /// The address of nginx's structure, which identifies the subject.
    fn address(self) -> usize;
    /// The client's connection.
    fn client(self) -> Handle<'r, ngx_connection_t>;
    /// The memory that lasts as long as the subject, and holds the module's state for it.
    fn pool(self) -> Pool<'r>;
    /// The configuration under which it runs.
    fn ready(self) -> Option<&'r Ready>;
    /// The module's part of its current location or server.
    fn loc(self) -> Option<&'r LocConf>;
    /// The value of a template: empty when a variable is not set, `None` when one fails.
    fn evaluate(self, text: &'r Text) -> Option<&'r [u8]>;
    /// Parks the subject, so that events on its connection do not run its phases. `None` if it
    /// cannot wait.
    fn suspend(self) -> Option<Self::Suspended>;
    /// Has nginx end the parked subject if its client leaves.
    fn watch(self);
    /// Runs its phases again, unless nginx is ending it. That may free it.
    fn wake(self, suspended: Self::Suspended);
    /// Whether it is suspended, so that the phase handler must return `NGX_AGAIN`.
    fn is_parked(self) -> bool;
    /// Whether it has ended with an error or a redirect, and only an upstream can have served it.
    /// If no upstream has received it either, it does not pay its reserved cost.
    fn has_failed_early(self) -> bool;
    /// Whether nginx has ended it with a status of its own, and not with its content.
    fn has_error_status(self) -> bool;
    /// Whether nginx's own `limit_req` or `limit_conn` has rejected it.
    fn is_rejected_by_nginx(self) -> bool;

    /// Whether `error_page` has redirected it, and fixed an error as its status. With
    /// `error_page ... =`, the target chooses the status, so it counts as a fallback and not as an
    /// error page.
    fn is_error_page(self) -> bool {
        false
    }

    /// Whether its only upstream was that of an error page, which its client has received whole.
    fn has_got_only_error_page(self) -> bool {
        false
    }

    /// The latest upstream of a request.
    fn upstream(self) -> Option<Upstream> {
        None
    }

    /// Whether that upstream has sent the head of a response.
    fn has_answer(self) -> bool {
        false
    }

    /// The request target as the client sent it. A session has none.
    fn target(self) -> &'r [u8] {
        &[]
    }

    /// Visits the values of the headers in which proxies name their client. A session has none.
    fn each_forwarded_header(self, _visit: &mut dyn FnMut(&[u8], &[u8])) {}

    /// As [`Subject::evaluate`], with the method that the client sent, which `error_page` may have
    /// changed to GET.
    fn evaluate_as_sent(self, text: &'r Text) -> Option<&'r [u8]> {
        self.evaluate(text)
    }

    fn log(self) -> Log<'r> {
        Log::of(self.client().error_log())
    }

    /// Calls `write` with its log, which adds no credential to a line meanwhile.
    fn with_masked_log(self, write: impl FnOnce(Log<'r>)) {
        write(self.log());
    }

    /// The client's address as text, after realip.
    fn peer(self) -> &'r [u8] {
        self.client().get().addr_text.as_bytes()
    }

    /// The client's address as a number; `None` on a Unix socket.
    #[inline(always)]
    fn peer_address(self) -> Option<IpAddr> {
        let address = self.client().get().sockaddr.cast::<libc::sockaddr>();
        // SAFETY: a client's connection has a whole, aligned address of the family that it names.
        unsafe {
            match address.as_ref()?.sa_family.into() {
                libc::AF_INET => {
                    let ipv4 = (*address.cast::<libc::sockaddr_in>()).sin_addr;
                    Some(ipv4.s_addr.to_ne_bytes().into())
                }
                libc::AF_INET6 => {
                    let ipv6 = (*address.cast::<libc::sockaddr_in6>()).sin6_addr;
                    Some(ipv6.s6_addr.into())
                }
                _ => None,
            }
        }
    }
}
