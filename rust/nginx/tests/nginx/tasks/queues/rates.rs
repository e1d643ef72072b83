//! Requests that wait for quota. spec: que-10, que-11

use super::*;

fn limits(backend: &Backend, rule: &str) -> String {
    let location = format!(
        "add_header X-Queue '$gabion_status $gabion_queue_time' always;
        location /api {{ gabion_limit api; proxy_pass http://{}; }}",
        backend.address()
    );
    site(&format!("gabion_limit_rule api $arg_k {rule};"), &location)
}

#[test]
fn a_request_that_cannot_be_served_in_time_is_refused_at_once_with_its_wait() {
    let backend = Backend::new();
    let rule = "rate=3r/h burst=1 queue=9 queue_timeout=50m";
    let nginx = Nginx::start("2", &limits(&backend, rule));
    backend.open(nginx.port, "/api?k=a").unwrap().finish("", "");
    let _waiting = [1, 2].map(|number| waiter(&nginx, "api", "waiting", number));
    let refused = nginx.get("/api?k=a");
    let seconds: u64 = refused.header("retry-after").unwrap().parse().unwrap();
    assert!((3_000..=3_600).contains(&seconds), "{seconds}");
    assert_eq!(nginx.rule("api")["queue"]["full"], 1);
}

#[test]
fn a_reservation_that_costs_less_than_its_estimate_makes_room_for_a_waiter() {
    let backend = Backend::new();
    let rule = "rate=1r/d burst=100 reserve=60 cost=$upstream_http_x_cost queue=9 queue_timeout=1h";
    let nginx = Nginx::start("2", &limits(&backend, rule));
    let running = backend.open(nginx.port, "/api?k=a").unwrap();
    let waiting = waiter(&nginx, "api", "waiting", 1);
    running.finish("X-Cost: 40\r\n", "");
    serve(&backend, waiting, "waiting");
    assert_eq!(nginx.get("/api?k=a").status, 429);
}

// spec: que-8
#[test]
fn waiters_of_old_workers_follow_a_raised_rate_and_are_counted_by_the_new_ones() {
    let backend = Backend::new();
    let rule = "rate=6r/h burst=1 queue=9 queue_timeout=1h";
    let nginx = Nginx::start("2", &limits(&backend, rule));
    backend.open(nginx.port, "/api?k=a").unwrap().finish("", "");
    let [first, second, _third] =
        [1, 2, 3].map(|number| waiter(&nginx, "api", &format!("number{number}"), number));
    nginx.reload_while_busy(&limits(&backend, &rule.replace("burst=1", "burst=3")));
    let mut clients = vec![("number1", first), ("number2", second)];
    let _served = [(); 2].map(|()| backend.serve_any(&mut clients));
    let _late = waiter(&nginx, "api", "late", 2);
    assert!(backend.accept().is_none());
}

// spec: que-7
#[test]
fn a_dry_run_reports_who_would_wait() {
    let backend = Backend::new();
    for (timeout, expected) in [("1h", "DELAYED_DRY_RUN 0.000"), ("1s", "REJECTED_DRY_RUN")] {
        let rule = format!("rate=2r/h burst=1 queue=9 queue_timeout={timeout} dry_run");
        let nginx = Nginx::start("1", &limits(&backend, &rule));
        let told = [(); 2].map(|()| {
            let response = backend.open(nginx.port, "/api?k=a").unwrap().finish("", "");
            response.header("x-queue").unwrap().to_owned()
        });
        assert_eq!(told, ["PASSED", expected]);
    }
}

// spec: que-8
#[test]
fn waiters_of_old_workers_keep_their_pace_through_a_reload_that_fails_late() {
    let backend = Backend::new();
    let with = |rules: &[&str]| {
        let other = |name| format!("gabion_limit_rule {name} $uri rate=1r/s;");
        let others = String::from_iter(rules.iter().map(other));
        others + &limits(&backend, "rate=1r/s burst=1 queue=99 queue_timeout=1h")
    };
    let nginx = Nginx::start("2", &with(&[]));
    let start = std::time::Instant::now();
    let _clients = [(); 90].map(|()| connect(nginx.port, "GET /api?k=a HTTP/1.0\r\n\r\n"));
    wait_for("the waiters", || {
        nginx.rule("api")["queue"]["waiting"].as_u64() > Some(60)
    });
    // Each further rule gives the zone new memory.
    nginx.reload_while_busy(&with(&["a"]));
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let server = format!("server {{ listen {}; }}", taken.local_addr().unwrap());
    nginx.change(&(with(&["a", "b"]) + &server));
    nginx.signal(nginx.master_pid(), "HUP");
    nginx.log_line("still could not bind()");
    let served = Vec::from_iter(std::iter::from_fn(|| backend.accept()));
    let most = start.elapsed().as_secs() + 3;
    assert!(served.len() as u64 <= most, "{} of {most}", served.len());
    wait_for("the queue to go on", || backend.accept().is_some());
}

// spec: que-8
#[test]
fn waiters_of_old_workers_keep_their_pace_while_the_leaders_zone_is_replaced() {
    let backend = Backend::new();
    // Each further rule gives the zone new memory.
    let with = |rate: u64, others: u64| {
        let other = |number| format!("gabion_limit_rule other{number} $uri rate=1r/s;");
        let options = format!("rate={rate}r/s burst=1 queue=99 queue_timeout=1h");
        String::from_iter((0..others).map(other)) + &limits(&backend, &options)
    };
    let nginx = Nginx::start("2", &with(1, 0));
    let start = std::time::Instant::now();
    let _clients = [(); 90].map(|()| connect(nginx.port, "GET /api?k=a HTTP/1.0\r\n\r\n"));
    wait_for("the waiters", || {
        nginx.rule("api")["queue"]["waiting"].as_u64() > Some(60)
    });
    let mut served = Vec::new();
    for others in 1..=3 {
        nginx.reload_while_busy(&with(10, others));
        wait_for("the next leader", || {
            served.extend(std::iter::from_fn(|| backend.accept()));
            let queue = &nginx.rule("api")["queue"];
            served.len() == 90 || queue["waiting"].as_u64() > Some(0)
        });
    }
    let most = 10 * start.elapsed().as_secs() + 15;
    assert!(served.len() as u64 <= most, "{} of {most}", served.len());
}
