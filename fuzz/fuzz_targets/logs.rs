//! Replay skips a log line or gives one value for each attribute, whatever line came before it.
//! Each line goes through the built-in formats and through one `--log-format`, alone and as a
//! part of a log with wrappers and headers.
#![no_main]
#![allow(dead_code)] // the files hold more than their parsers

#[path = "../../rust/gabiond/src/replay"]
mod replay {
    mod limits;

    pub(crate) mod log {
        mod attributes;
        mod client;
        mod format;
        mod json;
        mod lines;
        mod template;
        mod time;
        mod wrapper;

        use std::sync::{LazyLock, Mutex};

        const NAMES: [&str; 7] = [
            "remote_address",
            "method",
            "path",
            "host",
            "status",
            "arg_page",
            "user-agent",
        ];

        const GIVEN: &str = r#"$remote_addr [$time_iso8601] "${request}" $status"#;

        fn parser(log_format: Option<&str>) -> format::Parser {
            let attributes = attributes::Attributes::new(&NAMES.map(String::from), &[]);
            format::Parser::new(attributes, client::ClientFrom::Log, log_format)
                .expect("a valid format")
        }

        fn parse(parser: &mut format::Parser, line: &[u8]) -> Option<(u64, Vec<u8>)> {
            let mut record = Vec::new();
            let (time_ns, _) = parser.parse(line, None, &mut record)?;
            assert_eq!(attributes::unpack(&record).count(), NAMES.len());
            Some((time_ns, record))
        }

        // Building a parser takes far longer than a run.
        static PARSERS: LazyLock<Mutex<[format::Parser; 2]>> =
            LazyLock::new(|| Mutex::new([None, Some(GIVEN)].map(parser)));

        pub(crate) fn check(lines: &[&[u8]]) {
            for parser in PARSERS.lock().expect("a panic ends the run").iter_mut() {
                let results = Vec::from_iter(lines.iter().map(|line| parse(parser, line)));
                for (line, result) in lines.iter().zip(results).rev() {
                    assert_eq!(parse(parser, line), result);
                }
                let mut log = lines::Lines::new(parser);
                for line in lines {
                    let mut record = Vec::new();
                    let values = match log.read(parser, line, &mut record) {
                        lines::Line::Request(..) => NAMES.len(),
                        _ => 0,
                    };
                    assert_eq!(attributes::unpack(&record).count(), values);
                }
            }
        }
    }
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    replay::log::check(&Vec::from_iter(bytes.split(|byte| *byte == b'\n')));
});
