package reference

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"strings"

	common "github.com/envoyproxy/go-control-plane/envoy/extensions/common/ratelimit/v3"
	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	units "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

type (
	object = map[string]any
	entry  = common.RateLimitDescriptor_Entry
)

// The kinds of traffic.
const (
	ordinary = iota // most requests cost one hit, and some state a cost
	costed          // every request states a cost, which may be 0
	checked         // every request follows a check with 0 hits
)

// scenario is a seeded configuration, environment and request sequence.
type scenario struct {
	*rand.Rand
	traffic int
	files   map[string]string
	env     []string
	tree    []object
	sent    int
}

func pick[T any](s *scenario, items ...T) T { return items[s.IntN(len(items))] }

func (s *scenario) oneIn(n int) bool { return s.IntN(n) == 0 }

func newScenario(seed int) *scenario {
	s := &scenario{Rand: rand.New(rand.NewPCG(uint64(seed), 0)), traffic: seed % 3}
	s.tree = s.level(3)
	var fixed []object
	for _, unit := range []string{"second", "minute"} {
		limit := object{"unit": unit, "requests_per_unit": 3}
		fixed = append(fixed, object{"key": unit, "rate_limit": limit})
	}
	file := func(descriptors []object) string {
		return string(must(json.Marshal(object{"domain": "d", "descriptors": descriptors})))
	}
	s.files = map[string]string{"d.yaml": file(append(fixed, s.tree...)), "e": "domain: empty"}
	if s.oneIn(3) {
		s.files["d.yaml"], s.files["more.json"] = file(s.tree), file(fixed)
		s.env = append(s.env, "MERGE_DOMAIN_CONFIG=true")
	}
	s.env = append(s.env,
		fmt.Sprint("SHADOW_MODE=", s.oneIn(5)),
		fmt.Sprint("QUOTA_MODE=", s.hasQuotas() && s.oneIn(4)),
		fmt.Sprint("LIMIT_RESPONSE_HEADERS_ENABLED=", !s.oneIn(4)),
		fmt.Sprint("RESPONSE_DYNAMIC_METADATA=", s.oneIn(3)),
		pick(s, "LIMIT_LIMIT_HEADER=Quota", "LIMIT_RESET_HEADER=x-Reset", "NEAR_LIMIT_RATIO=0.3"))
	return s
}

func (s *scenario) hasQuotas() bool { return *newer && s.traffic != ordinary }

func (s *scenario) level(depth int) (level []object) {
	seen := map[string]bool{}
	for range depth*2 + s.IntN(4) {
		key := pick(s, "a", "a", "a", "b", "b", "b", "c", "a_x", "c*")
		value := pick(s, "", "", "", "x", "y", "xy", "x*", "xy*", "y*", "*")
		if *newer && s.oneIn(3) {
			value = pick(s, "*y", "x*1", "*y*", "x*y*2", "x*x")
		}
		if len(key) > 1 {
			value = ""
		}
		name := strings.TrimSuffix(key+"_"+value, "_")
		if seen[name] {
			continue
		}
		seen[name] = true
		node := object{
			"key": key, "value": value, "rate_limit": s.limit(), "shadow_mode": s.oneIn(6),
			"share_threshold": strings.Contains(value, "*") && s.oneIn(2),
		}
		// The service loses the metadata of a limit whose statistics are named after values.
		if s.hasQuotas() && key != "c*" {
			node["quota_mode"] = s.oneIn(2)
			node["metadata"] = object{pick(s, "p", "q"): pick[any](s, 1, "1", true, []int{2})}
		} else if s.hasQuotas() {
			continue
		} else {
			node["detailed_metric"], node["value_to_metric"] = s.oneIn(8), s.oneIn(8)
		}
		if depth > 1 && s.oneIn(2) {
			node["descriptors"] = s.level(depth - 1)
		}
		level = append(level, node)
	}
	return level
}

func (s *scenario) limit() object {
	limit := object{
		"unit":              pick(s, "hour", "DAY", "Week", "month", "year"),
		"requests_per_unit": pick(s, 1, 2, 5, 5, 20, 20, 100, 1000, 1<<32-1),
	}
	switch {
	case s.oneIn(6):
		return nil
	case s.oneIn(10):
		limit = object{"unlimited": true}
	case s.oneIn(12) && s.traffic == ordinary:
		limit["requests_per_unit"] = 0
	}
	limit["name"] = pick(s, "", "", "n", "m", fmt.Sprint("own", s.Int()))
	if other := pick(s, "n", "m", "absent"); s.oneIn(5) && other != limit["name"] {
		limit["replaces"] = []object{{"name": other}}
	}
	return limit
}

// descriptor mostly follows the tree. New values keep appearing, so that limits are crossed often.
func (s *scenario) descriptor() *common.RateLimitDescriptor {
	d, age := &common.RateLimitDescriptor{}, fmt.Sprint(s.sent/100)
	if s.oneIn(30) {
		// A window this short may end at any time, so each counter is used once.
		d.Entries = []*entry{{Key: pick(s, "second", "minute"), Value: fmt.Sprint(s.Int())}}
		return d
	}
	if s.oneIn(10) {
		limit, unit := pick[uint32](s, 0, 3, 9), units.RateLimitUnit(3+s.IntN(4))
		d.Limit = &common.RateLimitDescriptor_RateLimitOverride{RequestsPerUnit: limit, Unit: unit}
		d.Entries = []*entry{{Key: "minute", Value: fmt.Sprint(limit, "-", unit, s.sent/400)}}
		return d
	}
	for level := s.tree; ; {
		node := pick(s, level...)
		key, value := node["key"].(string), node["value"].(string)
		value = strings.ReplaceAll(value, "*", pick(s, "", "y", age))
		if value == "" || s.oneIn(8) {
			value = pick(s, "", "x", "xy", "X", "10.0.0.1:80", "y"+age, "z"+age, "z"+age)
		}
		if len(key) > 1 || s.oneIn(12) {
			key = pick(s, "a", "b", "c", "cd")
		}
		d.Entries = append(d.Entries, &entry{Key: key, Value: value})
		if level, _ = node["descriptors"].([]object); s.oneIn(20) && len(d.Entries) < 4 {
			level = s.tree
		} else if level == nil || s.oneIn(4) {
			return d
		}
	}
}

// next returns one request, or a check and its request.
func (s *scenario) next() []*rls.RateLimitRequest {
	s.sent++
	request := &rls.RateLimitRequest{Domain: "d", HitsAddend: pick[uint32](s, 0, 0, 0, 1, 1, 3)}
	if s.oneIn(20) {
		request.Domain = pick(s, "empty", "empty", "unknown", "unknown", "")
	}
	check := &rls.RateLimitRequest{Domain: request.Domain}
	for i := range pick(s, 1, 1, 2, 3, 5) {
		d := s.descriptor()
		if s.traffic == costed && i == 0 {
			d.HitsAddend = wrapperspb.UInt64(pick[uint64](s, 0, 0, 1, 1, 4, 300))
		} else if s.oneIn(12) {
			d.HitsAddend = wrapperspb.UInt64(pick[uint64](s, 1, 2, 7))
		}
		request.Descriptors = append(request.Descriptors, d)
		check.Descriptors = append(check.Descriptors, &common.RateLimitDescriptor{
			Entries: d.Entries, Limit: d.Limit, HitsAddend: wrapperspb.UInt64(0),
		})
	}
	if s.traffic == checked {
		return []*rls.RateLimitRequest{check, request}
	}
	return []*rls.RateLimitRequest{request}
}
