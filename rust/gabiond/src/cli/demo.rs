//! `gabiond demo`: shows three members that share one limit, with nothing else installed.
//!
//! The members run in this process, but share nothing except what they gossip over UDP. The
//! simulated clients call their JSON ports, and the report counts the statuses that came back.

mod cluster;
mod traffic;

use std::error::Error;
use std::io::{IsTerminal as _, Write as _};
use std::net::SocketAddr;

use gabion_support::admin_token::GeneratedFile;
use tokio::signal::unix::{SignalKind, signal};

use super::client::console_link;
use super::columns::table;
use cluster::Cluster;
use traffic::{SCRAPER, Tally, Traffic};

const MEMBERS: usize = 3;
/// The requests that each user may make in a minute.
const LIMIT: u32 = 100;

type Fallible<T> = Result<T, Box<dyn Error>>;

/// Runs the demo until SIGINT or SIGTERM.
pub(super) fn run() -> Result<String, String> {
    let stopped = until_signal().map_err(|error| format!("the demo failed: {error}"));
    stopped.map(|()| "\nThe demo has stopped.\n".to_owned())
}

fn until_signal() -> Fallible<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let result = runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            _ = interrupt.recv() => Ok(()),
            _ = terminate.recv() => Ok(()),
            result = show() => result,
        }
    });
    // The members hold nothing worth saving, so there is no graceful shutdown.
    runtime.shutdown_background();
    result
}

/// Starts the members, reports on the first round of traffic, and keeps sending. Returns only after
/// an error.
async fn show() -> Fallible<()> {
    say(&format!(
        "This demo starts {MEMBERS} gabiond members on this machine. They share one limit:\n\
         each user may make {LIMIT} requests a minute, whichever members the requests reach.\n"
    ));
    let cluster = Cluster::start().await?;
    for (number, ports) in (1..).zip(&cluster.ports) {
        say(&format!(
            "  member {number} answers POST http://{}/json",
            ports.json
        ));
    }
    say("\nSending simulated requests from four customers and a scraper...\n");
    let mut traffic = Traffic::new(cluster.ports.map(|ports| ports.json));
    say(&report(&traffic.opening().await?));
    let admin = cluster.ports[0].admin;
    let console = console(admin);
    say(&format!(
        "The traffic continues, so that you can watch it:\n\n  \
         Console:        {console}\n  \
         Who is denied:  gabiond denied --member {admin}\n\n\
         Press Ctrl-C to stop. Then run `gabiond init` to write a configuration of your own."
    ));
    match traffic.keep_going().await {}
}

/// How to open the console. Only a terminal gets the token, since other output may be a log.
fn console(admin: SocketAddr) -> String {
    let api = format!("http://{admin}");
    match GeneratedFile::of_this_user().read_or_generate("admin_token_file") {
        Ok(token) if std::io::stdout().is_terminal() => console_link(&api, token.secret()),
        Ok(_) => format!("{api}/ui/\n  With the token: gabiond console --member {admin}"),
        Err(error) => format!("{api}/ui/\n  Warning:        {error}"),
    }
}

/// Prints a line. A closed pipe does not stop the demo.
fn say(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

fn report(tallies: &[Tally]) -> String {
    let header = [
        "USER",
        "SENT",
        "ADMITTED BY MEMBER 1 + 2 + 3",
        "LIMIT",
        "DENIED",
    ];
    let rows = Vec::from_iter(tallies.iter().map(|tally| {
        let parts = tally.admitted.map(|count| format!("{count:>3}"));
        [
            tally.user.to_owned(),
            format!("{:>4}", tally.total_sent()),
            format!("{} = {:>3}", parts.join(" + "), tally.total_admitted()),
            format!("{LIMIT:>5}"),
            format!("{:>6}", tally.total_sent() - tally.total_admitted()),
        ]
    }));
    let mut text = table(header, &rows);
    if let Some(scraper) = tallies.iter().find(|tally| tally.user == SCRAPER) {
        let admitted = scraper.total_admitted();
        let alone: u32 = scraper.sent.iter().map(|sent| LIMIT.min(*sent)).sum();
        text += &format!(
            "\nTogether, the members admitted {admitted} of the scraper's {} requests.\n\
             If each member had counted alone, they would have admitted {alone}.\n",
            scraper.total_sent()
        );
        if admitted > LIMIT {
            text += "The total is above the limit because a member decides at once, and the \
                     others\nlearn its count a moment later.\n";
        }
    }
    text
}
