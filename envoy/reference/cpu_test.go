package reference

import (
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"

	common "github.com/envoyproxy/go-control-plane/envoy/extensions/common/ratelimit/v3"
	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
)

func (p *process) cpuNanoseconds() (total float64) {
	for _, file := range must(filepath.Glob(fmt.Sprintf("/proc/%d/task/*/schedstat", p.pid))) {
		var ns float64
		text, _ := os.ReadFile(file)
		fmt.Sscan(string(text), &ns)
		total += ns
	}
	return total
}

// BenchmarkCPU compares 100 reference limits, with statistics, and the same as native rules.
func BenchmarkCPU(b *testing.B) {
	tree, rules := "domain: d\ndescriptors:\n", "limits:\n"
	for i := range 100 {
		tree += fmt.Sprintf("- {key: route, value: r%d, descriptors: [{key: user, "+
			"rate_limit: {unit: hour, requests_per_unit: 50000}}]}\n", i)
		rules += fmt.Sprintf("- {name: r%d, domain: d, rate: 50000r/h, "+
			"descriptors: [{key: route, value: r%[1]d}, {key: user}]}\n", i)
	}
	dir := directory(b, map[string]string{"native.yaml": rules})
	env := []string{"GABION_ENVOY_BIND=unix:" + dir + "/grpc", "GABION_ADMIN_BIND=off",
		"GABION_RUNTIME_WORKER_THREADS=1"}
	native := start(b, "GABIOND", env, "gabiond", dir+"/config/native.yaml")
	services := []*service{
		connect(b, native, dir+"/grpc"), serve(b, "GABIOND", map[string]string{"d.yaml": tree}),
	}
	const callers, calls = 32, 100
	var spent [2]float64
	for b.Loop() {
		for at, s := range services {
			spent[at] -= s.cpuNanoseconds()
			var all sync.WaitGroup
			for user := range callers {
				all.Go(func() {
					for route := range calls {
						descriptors := []*common.RateLimitDescriptor{{Entries: []*entry{
							{Key: "route", Value: fmt.Sprint("r", route)},
							{Key: "user", Value: fmt.Sprint(user)},
						}}}
						must(s.call(&rls.RateLimitRequest{Domain: "d", Descriptors: descriptors}))
					}
				})
			}
			all.Wait()
			spent[at] += s.cpuNanoseconds()
		}
	}
	b.ReportMetric(spent[0]/float64(b.N*callers*calls), "native-ns/call")
	b.ReportMetric(spent[1]/spent[0], "reference/native")
}
