package reference

import (
	"bufio"
	"flag"
	"fmt"
	"maps"
	"net"
	"regexp"
	"strconv"
	"sync"
	"testing"
)

var (
	flush      = flag.Duration("flush", deadline, "how long statistics may take to agree")
	statsdLine = regexp.MustCompile(`^(ratelimit.serv.*):(\d+)\|c$`)
	sampleLine = regexp.MustCompile(`(?m)^((?:ratelimit_serv|mapped)\S*) (\S+)$`)
	timing     = regexp.MustCompile(`response_time\w*(_sum|_bucket|\{quantile)`)
)

const mappings = `mappings:
- {match: 'rate_limit\.d\.(.)(.*)\.over_limit$', match_type: regex, name: mapped_$1,
   labels: {rest: "-${2}"}}
- {match: ratelimit.service.rate_limit.*.*.over_limit, name: mapped_short, labels: {key: $2}}
- {match: ratelimit_server.*.total_requests, name: mapped_total_requests, scale: 2}
- {match: ., match_type: regex, action: drop, name: dropped}
`

// sink collects counters over statsd, Prometheus, or Prometheus with a mapping file.
type sink struct {
	sync.Mutex
	env    []string
	statsd map[string]float64
}

func newSink(t *testing.T, seed int) *sink {
	s := &sink{env: []string{"STATS_FLUSH_INTERVAL=1s"}}
	if seed%2 == 0 {
		s.env = append(s.env, "USE_PROMETHEUS=true", "PROMETHEUS_ADDR=127.0.0.1:0")
		if seed%4 == 0 {
			file := directory(t, map[string]string{"m": mappings}) + "/config/m"
			s.env = append(s.env, "PROMETHEUS_MAPPER_YAML="+file)
		}
		return s
	}
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { listener.Close() })
	s.statsd = map[string]float64{}
	s.env = append(s.env, "USE_STATSD=true", "STATSD_HOST=127.0.0.1", "EXTRA_TAGS=zone:a.b,app:c",
		fmt.Sprint("STATSD_PORT=", listener.Addr().(*net.TCPAddr).Port))
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			for lines := bufio.NewScanner(conn); lines.Scan(); {
				if match := statsdLine.FindStringSubmatch(lines.Text()); match != nil {
					s.Lock()
					s.statsd[match[1]] += must(strconv.ParseFloat(match[2], 64))
					s.Unlock()
				}
			}
			conn.Close()
		}
	}()
	return s
}

func (s *sink) read(t *testing.T, from *service) map[string]float64 {
	s.Lock()
	defer s.Unlock()
	if s.statsd != nil {
		return maps.Clone(s.statsd)
	}
	counters := map[string]float64{}
	for _, match := range sampleLine.FindAllStringSubmatch(from.page(t, "/metrics"), -1) {
		if !timing.MatchString(match[1]) {
			counters[match[1]] = must(strconv.ParseFloat(match[2], 64))
		}
	}
	return counters
}

var totalRequests = regexp.MustCompile(`total_requests`)

func sameCounters(got, want map[string]float64) error {
	complete := false
	for _, counters := range []map[string]float64{got, want} {
		for name, count := range counters {
			if got[name] != want[name] {
				return fmt.Errorf("%s is %v, want %v", name, got[name], want[name])
			}
			complete = complete || count >= float64(*requests) && totalRequests.MatchString(name)
		}
	}
	if !complete {
		return fmt.Errorf("the statistics do not cover all requests")
	}
	return nil
}
