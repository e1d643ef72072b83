package reference

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	common "github.com/envoyproxy/go-control-plane/envoy/extensions/common/ratelimit/v3"
	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	conf "github.com/envoyproxy/go-control-plane/ratelimit/config/ratelimit/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	health "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

var xdsRules = flag.Int("xds-rules", 1000, "rules in the large xDS update")

// awkwardKey needs escaping in both JSON and YAML.
const awkwardKey = "k: \"é\" \\ #😀"

func waitFor(t *testing.T, what string, done func() bool) {
	t.Helper()
	eventually(t, func() error {
		if done() {
			return nil
		}
		return fmt.Errorf("timed out waiting for %s", what)
	})
}

// yearly limits awkwardKey, and adds rules in the shape that Envoy Gateway generates per route.
func yearly(limit uint32, routes int) *conf.RateLimitConfig {
	policy := &conf.RateLimitPolicy{Unit: conf.RateLimitUnit_YEAR, RequestsPerUnit: limit}
	all := []*conf.RateLimitDescriptor{
		{Key: awkwardKey, RateLimit: policy},
		{Key: "free", RateLimit: &conf.RateLimitPolicy{Unlimited: true}},
	}
	for i := range routes {
		route := fmt.Sprintf("httproute/default/app-%d/rule/0/match/0/*", i)
		rule := []*conf.RateLimitDescriptor{{Key: "rule-0-match-0", RateLimit: policy}}
		all = append(all, &conf.RateLimitDescriptor{Key: route, Value: route, Descriptors: rule})
	}
	return &conf.RateLimitConfig{Name: "default/gateway/http", Domain: "d", Descriptors: all}
}

// charge returns what remains of the limit on awkwardKey.
func (s *service) charge(value string, hits uint64) uint32 {
	descriptors := []*common.RateLimitDescriptor{{
		Entries:    []*common.RateLimitDescriptor_Entry{{Key: awkwardKey, Value: value}},
		HitsAddend: wrapperspb.UInt64(hits),
	}}
	response := must(s.call(&rls.RateLimitRequest{Domain: "d", Descriptors: descriptors}))
	return response.Statuses[0].LimitRemaining
}

func (s *service) leaves(t *testing.T, remaining uint32) {
	t.Helper()
	if got := s.charge("v", 1); got != remaining {
		t.Errorf("want %d remaining, got %d", remaining, got)
	}
}

func (s *service) servesOver(t *testing.T, transport credentials.TransportCredentials) bool {
	conn := must(grpc.NewClient("unix:"+s.socket, grpc.WithTransportCredentials(transport)))
	defer conn.Close()
	request := &health.HealthCheckRequest{Service: "ratelimit"}
	response, _ := health.NewHealthClient(conn).Check(t.Context(), request)
	return response.GetStatus() == health.HealthCheckResponse_SERVING
}

func (s *service) awaitHealth(t *testing.T, want bool) {
	t.Helper()
	waitFor(t, "health", func() bool { return s.servesOver(t, insecure.NewCredentials()) == want })
}

func (s *service) awaitLog(t *testing.T, text string) {
	t.Helper()
	waitFor(t, text, func() bool { return strings.Contains(s.log(), text) })
}

func TestXdsKeepsCountsOverUpdatesRejectionsAndRestarts(t *testing.T) {
	c := startControlPlane(t)
	env := append(c.env, "GABION_STORAGE_STATE_FILE="+t.TempDir()+"/state", "GABION_LOG=info")
	s := serve(t, "GABIOND", nil, env...)
	s.awaitHealth(t, false)
	c.apply(t, yearly(100, 0))
	s.awaitHealth(t, true)
	s.leaves(t, 99)
	c.apply(t, yearly(50, 3))
	s.leaves(t, 48)

	bad := yearly(7, 0)
	bad.Descriptors[0].RateLimit.Unit = conf.RateLimitUnit_UNKNOWN
	nack := c.push(t, bad)
	why := nack.ErrorDetail.GetMessage()
	explained := strings.Contains(why, bad.Name) && strings.Contains(why, "unit")
	if nack.VersionInfo != "2" || !explained {
		t.Fatal("not a NACK with its reason: ", nack)
	}
	must(0, syscall.Kill(s.pid, syscall.SIGHUP))
	s.awaitLog(t, "SIGHUP")
	s.leaves(t, 47)

	c.conn.Load().(net.Conn).Close()
	s.awaitLog(t, "the xDS stream failed")
	s.leaves(t, 46)
	c.apply(t, yearly(60, 0))
	s.leaves(t, 55)

	must(0, syscall.Kill(s.pid, syscall.SIGTERM))
	<-s.exited
	// A native rule must not make the state file load before the xDS rules are known.
	rules := t.TempDir() + "/rules.yaml"
	native := "limits: [{name: n, domain: native, descriptors: [{key: k}], rate: 1r/s}]"
	must(0, os.WriteFile(rules, []byte(native), 0o600))
	s = serve(t, "GABIOND", nil, append(env, "GABION_RULES_FILE="+rules)...)
	s.awaitHealth(t, true)
	s.leaves(t, 54)
	c.apply(t)
	s.leaves(t, 0)
}

func TestXdsMembersShareCounts(t *testing.T) {
	c, peers, addresses := startControlPlane(t), t.TempDir()+"/peers", ""
	must(0, os.WriteFile(peers, nil, 0o600))
	env := append(c.env, "GABION_GOSSIP_BIND=127.0.0.1:0", "GABION_ADMIN_BIND=127.0.0.1:0",
		"GABION_DISCOVERY_FILE="+peers)
	members := []*service{serve(t, "GABIOND", nil, env...), serve(t, "GABIOND", nil, env...)}
	c.apply(t, yearly(100, 0))
	for _, s := range members {
		var status struct{ Addresses struct{ Gossip string } }
		waitFor(t, "the gossip port", func() bool {
			json.Unmarshal([]byte(s.page(t, "/snapshot")), &status)
			return status.Addresses.Gossip != ""
		})
		addresses += status.Addresses.Gossip + "\n"
	}
	must(0, os.WriteFile(peers, []byte(addresses), 0o600))
	members[0].awaitHealth(t, true)
	members[0].leaves(t, 99)
	waitFor(t, "the peer's hit", func() bool { return members[1].charge("v", 0) == 99 })
}

func TestXdsReadinessVariables(t *testing.T) {
	c := startControlPlane(t)
	forced := append(c.env, "FORCE_START_WITHOUT_INITIAL_CONFIG=true")
	serve(t, "GABIOND", nil, forced...).awaitHealth(t, true)
	s := serve(t, "GABIOND", nil, append(forced, "HEALTHY_WITH_AT_LEAST_ONE_CONFIG_LOADED=1")...)
	c.apply(t, yearly(1, 0))
	s.awaitHealth(t, true)
	c.apply(t)
	s.awaitHealth(t, false)
}

func TestXdsVerifiesTheServerAndRereadsCertificates(t *testing.T) {
	dir, trusted := t.TempDir(), t.TempDir()
	c := startControlPlane(t, grpc.Creds(credentials.NewTLS(mutualTLS(dir))))
	mutualTLS(trusted)
	env := append(c.env, "CONFIG_GRPC_XDS_SERVER_USE_TLS=true",
		"CONFIG_GRPC_XDS_CLIENT_TLS_CERT="+dir+"/cert", "CONFIG_GRPC_XDS_CLIENT_TLS_KEY="+dir+"/key",
		"CONFIG_GRPC_XDS_SERVER_TLS_CACERT="+trusted+"/cert", "CONFIG_GRPC_XDS_NODE_METADATA=zone=a",
		"CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS=Authorization:Bearer x")
	s := serve(t, "GABIOND", nil, append(env, "CONFIG_GRPC_XDS_SERVER_TLS_SAN=peer.test")...)
	s.awaitLog(t, "invalid peer certificate")
	must(0, os.WriteFile(trusted+"/cert", must(os.ReadFile(dir+"/cert")), 0o600))
	node, headers := c.apply(t, yearly(5, 0)).Node, c.headers.Load().(metadata.MD)
	if node.Metadata.AsMap()["zone"] != "a" || headers["authorization"][0] != "Bearer x" {
		t.Fatal(node, headers)
	}
	s.leaves(t, 4)
	serve(t, "GABIOND", nil, env...).awaitLog(t, "not valid for name")
}

func TestXdsNamesABadVariable(t *testing.T) {
	env := append(startControlPlane(t).env, "CONFIG_GRPC_XDS_SERVER_USE_TLS=true")
	for name, value := range map[string]string{
		"CONFIG_TYPE":                               "XDS",
		"CONFIG_GRPC_XDS_SERVER_URL":                "127.0.0.1:port",
		"CONFIG_GRPC_XDS_SERVER_TLS_CACERT":         t.TempDir() + "/missing",
		"CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS": "no colon",
		"XDS_CLIENT_BACKOFF_INITIAL_INTERVAL":       "soon",
	} {
		s := serve(t, "GABIOND", nil, append(env, name+"="+value)...)
		if s.accepted || !strings.Contains(s.log(), name) {
			t.Error(name, " was accepted or not named")
		}
	}
}

// With -v and a release build, this also measures the time from publishing to the ACK.
func TestXdsLargeUpdateLosesNoRequest(t *testing.T) {
	const limit = 1_000_000_000
	c := startControlPlane(t)
	s := serve(t, "GABIOND", nil, c.env...)
	c.apply(t, yearly(limit, 0))
	var done atomic.Bool
	var traffic sync.WaitGroup
	defer func() { done.Store(true); traffic.Wait() }()
	traffic.Go(func() {
		for ; !done.Load(); time.Sleep(5 * time.Millisecond) {
			if s.charge("busy", 1) == 0 {
				t.Error("a request matched no rule")
				return
			}
		}
	})
	for round := range 2 {
		config, begin := yearly(limit, *xdsRules+round), time.Now()
		c.apply(t, config)
		t.Log(*xdsRules, "rules applied in", time.Since(begin))
		s.leaves(t, limit-1-uint32(round))
	}
}

func TestClientCertificateName(t *testing.T) {
	dir := t.TempDir()
	client := credentials.NewTLS(mutualTLS(dir))
	for name, want := range map[string]bool{"peer.test": true, "other.test": false} {
		s := serve(t, "GABIOND", map[string]string{"d.yaml": "domain: d"},
			"GABION_TLS_CERT_FILE="+dir+"/cert", "GABION_TLS_KEY_FILE="+dir+"/key",
			"GABION_TLS_CLIENT_CA_FILE="+dir+"/cert", "GRPC_CLIENT_TLS_SAN="+name)
		if s.servesOver(t, client) != want {
			t.Errorf("%s: served should be %v", name, want)
		}
	}
}

func TestAgeGraceClosesAClientThatIgnoresGoaway(t *testing.T) {
	s := serve(t, "GABIOND", map[string]string{"d.yaml": "domain: d"},
		"GABION_SERVER_MAX_CONNECTION_AGE=50ms", "GRPC_MAX_CONNECTION_AGE_GRACE=50ms",
		"GABION_SERVER_KEEPALIVE_INTERVAL=off", "GABION_SERVER_IDLE_TIMEOUT=off")
	conn := must(net.Dial("unix", s.socket))
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(deadline))
	must(io.WriteString(conn, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"))
	must(io.ReadAll(conn))
}
