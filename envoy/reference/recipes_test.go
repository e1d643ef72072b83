package reference

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"
)

// The fields are a recipe's filter and route, its cluster's name, gabiond and the upstream.
const bootstrap = `static_resources:
  listeners:
  - address: {socket_address: {address: 127.0.0.1, port_value: 0}}
    filter_chains:
    - filters:
      - name: http
        typed_config:
          "@type": %[1]s.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: edge
          use_remote_address: true
          http_filters:
          - %[2]s
          - {name: router, typed_config: {"@type": %[1]s.filters.http.router.v3.Router}}
          route_config:
            virtual_hosts:
            - name: all
              domains: ["*"]
              routes: [{match: {prefix: /}, route: {cluster: upstream}}]
              %[3]s
  clusters:
  - name: %[4]q
    connect_timeout: 60s
    http2_protocol_options: {}
    load_assignment:
      cluster_name: limiter
      endpoints: [{lb_endpoints: [{endpoint: {address: {pipe: {path: %[5]s}}}}]}]
  - name: upstream
    connect_timeout: 60s
    load_assignment:
      cluster_name: upstream
      endpoints:
      - lb_endpoints:
        - endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: %[6]d}}}
`

// at follows keys and indexes into a YAML value.
func at(value any, path ...any) any {
	for _, step := range path {
		if list, ok := value.([]any); ok {
			value = list[step.(int)]
		} else {
			value = value.(map[string]any)[step.(string)]
		}
	}
	return value
}

func indented(value any, spaces int) string {
	text := strings.TrimSpace(string(must(yaml.Marshal(value))))
	return strings.ReplaceAll(text, "\n", "\n"+strings.Repeat(" ", spaces))
}

// runRecipe sends a request for each user through Envoy and compares the statuses.
func runRecipe(t *testing.T, name string, users string, want ...int) error {
	var recipe any
	must(0, yaml.Unmarshal(must(os.ReadFile("../recipes/"+name+".yaml")), &recipe))
	filter, host, limits := at(recipe, "filter"), at(recipe, "route"), at(recipe, "limits")
	if name == "istio" {
		patches := at(recipe, "items", 1, "spec", "configPatches")
		filter, host = at(patches, 0, "patch", "value"), at(patches, 1, "patch", "value")
		limits = at(recipe, "items", 0, "data", "config.yaml")
	}
	limiter := serve(t, "GABIOND", map[string]string{"limits.yaml": limits.(string)})
	upstream := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("x-tokens-used", "30000")
	}))
	defer upstream.Close()
	// A busy machine must not make Envoy fail open.
	at(filter, "typed_config").(map[string]any)["timeout"] = "60s"
	grpc := at(filter, "typed_config", "rate_limit_service", "grpc_service", "envoy_grpc")
	config := fmt.Sprintf(bootstrap, "type.googleapis.com/envoy.extensions",
		indented(filter, 12), indented(host, 14), at(grpc, "cluster_name"),
		limiter.socket, upstream.Listener.Addr().(*net.TCPAddr).Port)
	envoy := start(t, "ENVOY_BINARY", nil,
		"envoy", "--disable-hot-restart", "--concurrency", "1", "--config-yaml", config)
	var urls []string
	eventually(t, func() error {
		if urls = envoy.urls(); urls == nil {
			return fmt.Errorf("Envoy does not listen")
		}
		return nil
	})
	var got []int
	for i, user := range strings.Fields(users) {
		request := must(http.NewRequest("GET", urls[0]+"/login", nil))
		request.Header.Set("x-user-id", user)
		response := must(http.DefaultClient.Do(request))
		response.Body.Close()
		got = append(got, response.StatusCode)
		endsRetries := response.Header.Get("x-should-retry") == "false"
		if name == "token-budget" && endsRetries != (got[i] == 429) {
			return fmt.Errorf("status %d with the headers %v", got[i], response.Header)
		}
		// The cost is reported after the response.
		charged := fmt.Sprintf("total_hits: %d\n", (i+1)*30000)
		eventually(t, func() error {
			if name == "token-budget" && got[i] == 200 &&
				!strings.Contains(limiter.page(t, "/stats"), charged) {
				return fmt.Errorf("response %d was not charged", i)
			}
			return nil
		})
	}
	if !slices.Equal(got, want) {
		return fmt.Errorf("statuses are %v, want %v", got, want)
	}
	return nil
}

func TestRecipes(t *testing.T) {
	for name, want := range map[string][]int{
		"istio":         {200, 200, 200, 200, 429, 429},
		"envoy-gateway": {200, 200, 200, 200, 429, 429},
		"token-budget":  {200, 200, 200, 200, 200, 429},
	} {
		t.Run(name, func(t *testing.T) {
			const users = "ann ann ann bob ann ann"
			withinOneHour(t, func() error { return runRecipe(t, name, users, want...) })
		})
	}
}
