package reference

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"net"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	discovery "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"github.com/envoyproxy/go-control-plane/pkg/cache/types"
	"github.com/envoyproxy/go-control-plane/pkg/cache/v3"
	"github.com/envoyproxy/go-control-plane/pkg/resource/v3"
	"github.com/envoyproxy/go-control-plane/pkg/server/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// controlPlane is a management server as Envoy Gateway builds it: ADS on a snapshot cache.
type controlPlane struct {
	net.Listener
	snapshots cache.SnapshotCache
	version   int
	replies   sync.Map // the ACK or NACK of each version
	conn      atomic.Value
	headers   atomic.Value
	env       []string
}

func startControlPlane(t *testing.T, options ...grpc.ServerOption) *controlPlane {
	c := &controlPlane{Listener: must(net.Listen("tcp", "127.0.0.1:0"))}
	c.snapshots = cache.NewSnapshotCache(false, cache.IDHash{}, nil)
	c.env = []string{"CONFIG_TYPE=GRPC_XDS_SOTW", "CONFIG_GRPC_XDS_NODE_ID=limiter",
		"CONFIG_GRPC_XDS_SERVER_URL=" + c.Addr().String(), "XDS_CLIENT_BACKOFF_MAX_INTERVAL=200ms"}
	var sent sync.Map
	callbacks := server.CallbackFuncs{
		StreamOpenFunc: func(ctx context.Context, _ int64, _ string) error {
			headers, _ := metadata.FromIncomingContext(ctx)
			c.headers.Store(headers)
			return nil
		},
		StreamResponseFunc: func(_ context.Context, stream int64, _ *discovery.DiscoveryRequest,
			response *discovery.DiscoveryResponse) {
			sent.Store([2]any{stream, response.Nonce}, response.VersionInfo)
		},
		StreamRequestFunc: func(_ context.Context, stream int64,
			request *discovery.DiscoveryRequest) error {
			if version, ok := sent.Load([2]any{stream, request.ResponseNonce}); ok {
				c.replies.Store(version, request)
			}
			return nil
		},
	}
	g := grpc.NewServer(options...)
	ads := server.NewServer(t.Context(), c.snapshots, callbacks)
	discovery.RegisterAggregatedDiscoveryServiceServer(g, ads)
	go g.Serve(c)
	t.Cleanup(g.Stop)
	return c
}

func (c *controlPlane) Accept() (net.Conn, error) {
	conn, err := c.Listener.Accept()
	if err == nil {
		c.conn.Store(conn)
	}
	return conn, err
}

// push publishes the next version and returns the client's reply to it.
func (c *controlPlane) push(t *testing.T, configs ...types.Resource) *discovery.DiscoveryRequest {
	t.Helper()
	c.version++
	version := strconv.Itoa(c.version)
	all := map[resource.Type][]types.Resource{resource.RateLimitConfigType: configs}
	must(0, c.snapshots.SetSnapshot(t.Context(), "limiter", must(cache.NewSnapshot(version, all))))
	var reply any
	waitFor(t, "a reply", func() (ok bool) { reply, ok = c.replies.Load(version); return ok })
	return reply.(*discovery.DiscoveryRequest)
}

func (c *controlPlane) apply(t *testing.T, configs ...types.Resource) *discovery.DiscoveryRequest {
	t.Helper()
	reply := c.push(t, configs...)
	if reply.ErrorDetail != nil || reply.VersionInfo != strconv.Itoa(c.version) {
		t.Fatal("not an ACK: ", reply)
	}
	return reply
}

// mutualTLS writes a self-signed certificate for peer.test to dir/cert and dir/key, and returns a
// configuration that presents and requires it.
func mutualTLS(dir string) *tls.Config {
	public, key, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{DNSNames: []string{"peer.test"},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour)}
	der := must(x509.CreateCertificate(rand.Reader, template, template, public, key))
	for name, block := range map[string]*pem.Block{
		"/cert": {Type: "CERTIFICATE", Bytes: der},
		"/key":  {Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(key))},
	} {
		must(0, os.WriteFile(dir+name, pem.EncodeToMemory(block), 0o600))
	}
	roots := x509.NewCertPool()
	roots.AddCert(must(x509.ParseCertificate(der)))
	return &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}},
		ClientAuth:   tls.RequireAndVerifyClientCert,
		ClientCAs:    roots, RootCAs: roots, ServerName: "peer.test",
	}
}
