package reference

import (
	"bufio"
	"flag"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"
)

var (
	seeds    = flag.Int("seeds", 50, "the number of scenarios")
	requests = flag.Int("requests", 2000, "the number of requests in each")
	newer    = flag.Bool("newer", false, "REFERENCE has inner wildcards, quotas and metadata")
)

// redis is a server whose increments can be watched and undone.
type redis struct {
	env              []string
	monitor, control *bufio.ReadWriter
}

func startRedis(t *testing.T) *redis {
	socket := directory(t, nil) + "/redis"
	args := []string{"redis-server", "--port", "0", "--save", "", "--unixsocket", socket}
	start(t, "REDIS", nil, args...).await(t, socket)
	dial := func() *bufio.ReadWriter {
		conn := must(net.Dial("unix", socket))
		t.Cleanup(func() { conn.Close() })
		return bufio.NewReadWriter(bufio.NewReader(conn), bufio.NewWriter(conn))
	}
	env := []string{"REDIS_URL=" + socket, "REDIS_POOL_SIZE=1", "REDIS_TIMEOUT=2m"}
	return &redis{env, dial(), dial()}
}

func command(conn *bufio.ReadWriter, text string) {
	conn.WriteString(text + "\r\n")
	conn.Flush()
	must(conn.ReadString('\n'))
}

// settle accounts for a documented difference: gabiond does not charge an ordinary denied request.
func (r *redis) settle(request *rls.RateLimitRequest, response *rls.RateLimitResponse) {
	undo := response.GetOverallCode() == rls.RateLimitResponse_OVER_LIMIT && request.HitsAddend < 2
	for _, descriptor := range request.Descriptors {
		undo = undo && descriptor.HitsAddend == nil
	}
	for _, status := range response.GetStatuses() {
		for done := status.CurrentLimit == nil; !done; {
			var args string
			_, args, done = strings.Cut(must(r.monitor.ReadString('\n')), `"INCRBY" `)
			if done && undo {
				command(r.control, "DECRBY "+strings.TrimSpace(args))
			}
		}
	}
}

var unitSeconds = map[string]int64{
	"SECOND": 1, "MINUTE": 60, "HOUR": 3600, "DAY": 86400,
	"WEEK": 7 * 86400, "MONTH": 30 * 86400, "YEAR": 365 * 86400,
}

// ask makes a call and normalizes what may differ between two runs of the same service.
func ask(s *service, request *rls.RateLimitRequest) *rls.RateLimitResponse {
	const slack = 250 * time.Millisecond
	from := time.Now().Add(-slack).Unix()
	response, err := s.call(request)
	until := time.Now().Add(slack).Unix()
	if err != nil {
		return nil
	}
	headers := response.ResponseHeadersToAdd
	for _, status := range response.Statuses {
		// A reset time that was right at some moment of the call becomes a constant.
		unit := unitSeconds[status.CurrentLimit.GetUnit().String()]
		for now := from; unit > 0 && now <= until; now++ {
			rest := unit - now%unit
			if status.DurationUntilReset.GetSeconds() == rest {
				status.DurationUntilReset.Seconds = -1
			}
			if len(headers) == 3 && headers[2].Value == strconv.FormatInt(rest, 10) &&
				headers[0].Value == fmt.Sprint(status.CurrentLimit.RequestsPerUnit) {
				headers[2].Value = "the end of the window"
			}
		}
	}
	metadata := response.DynamicMetadata.GetFields()
	for _, descriptor := range metadata["descriptors"].GetListValue().GetValues() {
		// Go's text format for protobuf varies its spacing on purpose.
		if fields := descriptor.GetStructValue().Fields; fields["limit"] != nil {
			text := strings.ReplaceAll(fields["limit"].GetStringValue(), "  ", " ")
			fields["limit"] = structpb.NewStringValue(text)
		}
	}
	if *newer {
		delete(metadata, "quotaModeEnabled")
		delete(metadata, "quotaModeViolations")
	}
	return response
}

func TestSameResponsesAndStatistics(t *testing.T) {
	for seed := range *seeds {
		t.Run(fmt.Sprint("seed", seed), func(t *testing.T) {
			t.Parallel()
			withinOneHour(t, func() error { return compare(t, seed) })
		})
	}
}

func compare(t *testing.T, seed int) error {
	s, store := newScenario(seed), startRedis(t)
	ourSink, theirSink := newSink(t, seed), newSink(t, seed)
	ours := serve(t, "GABIOND", s.files, slices.Concat(s.env, store.env, ourSink.env)...)
	theirs := serve(t, "REFERENCE", s.files, slices.Concat(s.env, store.env, theirSink.env)...)
	if !ours.accepted || !theirs.accepted {
		return fmt.Errorf("refused: %v", s.files)
	}
	if s.traffic == ordinary {
		command(store.monitor, "MONITOR")
	}
	codes := map[rls.RateLimitResponse_Code]int{}
	for sent := 0; sent < *requests; {
		for _, request := range s.next() {
			got, want := ask(ours, request), ask(theirs, request)
			if !proto.Equal(got, want) {
				return fmt.Errorf("request %d: %v\ngot  %v\nwant %v\n%v\n%v",
					sent, request, got, want, s.env, s.files)
			}
			if sent++; s.traffic == ordinary {
				store.settle(request, want)
			}
			for _, status := range want.GetStatuses() {
				codes[status.Code]++
			}
		}
	}
	if t.Log(codes); len(codes) != 2 {
		return fmt.Errorf("the scenario does not both admit and deny")
	}
	// gabiond leaves out limits that can never match.
	limits := theirs.page(t, "/rlconfig")
	for line := range strings.SplitSeq(strings.TrimSpace(ours.page(t, "/rlconfig")), "\n") {
		if line == "" || !strings.Contains(limits, line+"\n") {
			return fmt.Errorf("/rlconfig has %q, which is not in:\n%s", line, limits)
		}
	}
	for end := time.Now().Add(*flush); ; time.Sleep(200 * time.Millisecond) {
		err := sameCounters(ourSink.read(t, ours), theirSink.read(t, theirs))
		if err == nil || time.Now().After(end) {
			return err
		}
	}
}

func TestSameFilesAreAccepted(t *testing.T) {
	texts := []string{
		"", "domain: ''", "domain: 7", "domain: d\nname: n", "domain: d\nother: 1", "- domain: d",
		"domain: d\n---\ndomain: d", "domain: d\ndescriptors:", "domain: d\ndescriptors: [k]",
		"domain: d\nshadow_mode: true", "domain: d\ndescriptors: [{value: v}]", "domain: [d",
		"domain: d\ndescriptors: [{key: a_b}, {key: a, value: b}]",
	}
	for _, more := range []string{
		"value: 404", "value: null", "rate_limit: null", "rate_limit: {}", "rate_limit: 5",
		"unit: day", "shadow_mode: yes", "shadow_mode: maybe", "share_threshold: true",
		"rate_limit: {unit: day}", "rate_limit: {unit: days}", "rate_limit: {unit: unknown}",
		"rate_limit: {unlimited: true, unit: day}", "rate_limit: {unlimited: true, unit: ''}",
		"rate_limit: {unit: day, requests_per_unit: -1}", "rate_limit: {unit: day, key: k}",
		"rate_limit: {unit: day, requests_per_unit: 4294967296}",
		"rate_limit: {unit: day, replaces: [{name: ''}]}", "rate_limit: {unit: day, replaces: [a]}",
		"rate_limit: {unit: day, name: a, replaces: [{name: a}]}",
	} {
		texts = append(texts, "domain: d\ndescriptors: [{key: k, "+more+"}]")
	}
	cases := []map[string]string{{}, {"a.yaml": "domain: d", "b": "domain: d"}}
	for _, text := range texts {
		cases = append(cases, map[string]string{"limits": text})
	}
	store := startRedis(t)
	for i, files := range cases {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			got, want := serve(t, "GABIOND", files), serve(t, "REFERENCE", files, store.env...)
			if got.accepted != want.accepted {
				t.Errorf("%q: accepted is %v, want %v", files, got.accepted, want.accepted)
			}
		})
	}
}
