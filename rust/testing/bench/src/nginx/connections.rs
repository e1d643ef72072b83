//! `gabion_limit_conn` with a peer against `limit_conn`: CPU per request, on random keys.

use super::NginxOptions;
use super::keys::turn;
use super::rates::location;
use super::server::{Launch, Server};
use crate::BenchError;
use crate::report::{Bar, Figure, median};

const ZONE: &str = "limit_conn_zone $args zone=z:10m;";
const LIMIT: &str = "limit_conn z 100;";

pub(super) async fn measure(options: &NginxOptions) -> Result<Vec<Figure>, BenchError> {
    let stock = [Server::start(options, Launch::Workers(1), ZONE, &location(LIMIT)).await?];
    let [zone, limit] = [ZONE, LIMIT].map(|directive| format!("gabion_{directive}"));
    let cluster = Server::cluster(options, 2, &zone, &location(&limit)).await?;
    let mut turns = Vec::new();
    for seed in 1..=options.turns {
        turns.push([turn(&stock, seed).await?, turn(&cluster, seed).await?].concat());
    }
    let names = ["limit_conn's CPU", "CPU", "peer's CPU"]
        .into_iter()
        .enumerate();
    let cpu = |(i, name): (usize, &str)| {
        Figure::stated(
            name,
            median(turns.iter().map(|turn| turn[i])),
            "us per request",
        )
    };
    let ratio = median(turns.iter().map(|turn| turn[0] / turn[1]));
    let ratio = Figure::barred(
        "requests per CPU second",
        ratio,
        "x limit_conn",
        Bar::AtLeast(0.97),
    );
    Ok(names.map(cpu).chain([ratio]).collect())
}
