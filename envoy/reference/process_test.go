// Package reference compares gabiond with envoyproxy/ratelimit. Run it with tools/reference-test.
package reference

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const deadline = 2 * time.Minute

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// eventually polls until check reports no problem.
func eventually(t testing.TB, check func() error) {
	t.Helper()
	for end := time.Now().Add(deadline); ; time.Sleep(20 * time.Millisecond) {
		if err := check(); err == nil {
			return
		} else if time.Now().After(end) {
			t.Fatal(err)
		}
	}
}

// directory holds the files in config/. Its path is short enough for Unix sockets.
func directory(t testing.TB, files map[string]string) string {
	dir := must(os.MkdirTemp("", "rls"))
	t.Cleanup(func() { os.RemoveAll(dir) })
	must(0, os.Mkdir(dir+"/config", 0o755))
	for name, text := range files {
		must(0, os.WriteFile(dir+"/config/"+name, []byte(text), 0o644))
	}
	return dir
}

type process struct {
	pid     int
	logFile string
	exited  chan struct{}
}

// start runs the program that an environment variable names, with args[0] as its name.
func start(t testing.TB, variable string, env []string, args ...string) *process {
	path := os.Getenv(variable)
	if path == "" {
		t.Fatalf("%s is not set; run tools/reference-test", variable)
	}
	log := must(os.CreateTemp(t.TempDir(), "log"))
	defer log.Close()
	// In the system's state directory, one test would find the counts of another.
	env = append([]string{"STATE_DIRECTORY=" + t.TempDir()}, env...)
	cmd := &exec.Cmd{Path: path, Args: args, Env: env, Stdout: log, Stderr: log}
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(0, cmd.Start())
	p := &process{cmd.Process.Pid, log.Name(), make(chan struct{})}
	go func() { cmd.Wait(); close(p.exited) }()
	t.Cleanup(func() {
		cmd.Process.Kill()
		<-p.exited
		if text := p.log(); t.Failed() {
			t.Logf("%s:\n%s", variable, text[max(0, len(text)-1500):])
		}
	})
	return p
}

func (p *process) log() string { return string(must(os.ReadFile(p.logFile))) }

// await waits until the process listens on a Unix socket, and returns false if it exits instead.
func (p *process) await(t testing.TB, socket string) (up bool) {
	eventually(t, func() error {
		conn, err := net.Dial("unix", socket)
		if up = err == nil; up {
			conn.Close()
		}
		select {
		case <-p.exited:
			return nil
		default:
			return err
		}
	})
	return up
}

// urls lists the IPv4 ports that the kernel chose for the process.
func (p *process) urls() (urls []string) {
	own := map[string]bool{}
	for _, fd := range must(filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", p.pid))) {
		link, _ := os.Readlink(fd)
		own[link] = true
	}
	for line := range strings.Lines(string(must(os.ReadFile("/proc/net/tcp")))) {
		if f := strings.Fields(line); f[3] == "0A" && own["socket:["+f[9]+"]"] {
			port := must(strconv.ParseUint(f[1][9:], 16, 16))
			host := uint32(must(strconv.ParseUint(f[1][:8], 16, 32)))
			ip := binary.NativeEndian.AppendUint32(nil, host)
			urls = append(urls, fmt.Sprintf("http://%v:%d", net.IP(ip), port))
		}
	}
	return urls
}

// page gets a path from whichever port serves it.
func (p *process) page(t testing.TB, path string) (text string) {
	eventually(t, func() error {
		for _, url := range p.urls() {
			response := must(http.Get(url + path))
			text = string(must(io.ReadAll(response.Body)))
			response.Body.Close()
			// The reference service's debug port answers unknown paths with an index.
			if response.StatusCode == 200 && !strings.Contains(text, "/rlconfig:") {
				return nil
			}
		}
		return fmt.Errorf("no port serves %s", path)
	})
	return text
}

type service struct {
	*process
	socket   string
	accepted bool
	client   rls.RateLimitServiceClient
}

var hosts atomic.Uint32

// loopback returns a new address. The reference service sets SO_REUSEPORT, so on a shared address
// the kernel could give two of its listeners the same port.
func loopback() string {
	n := hosts.Add(1)
	return net.IPv4(127, 1, byte(n>>8), byte(n)).String()
}

// serve starts GABIOND or REFERENCE the way a manifest for the reference service does.
func serve(t testing.TB, variable string, files map[string]string, env ...string) *service {
	dir := directory(t, files)
	p := start(t, variable, append([]string{
		"RUNTIME_ROOT=" + dir, "RUNTIME_WATCH_ROOT=false", "GRPC_UDS=" + dir + "/grpc",
		"HOST=" + loopback(), "PORT=0", "DEBUG_HOST=" + loopback(), "DEBUG_PORT=0",
		"USE_STATSD=false",
		"GABION_ADMIN_BIND=off", "GABION_RUNTIME_WORKER_THREADS=1", "GOMAXPROCS=1",
	}, env...), "/bin/ratelimit")
	return connect(t, p, dir+"/grpc")
}

func connect(t testing.TB, p *process, socket string) *service {
	s := &service{process: p, socket: socket}
	s.accepted = s.await(t, s.socket) && !strings.Contains(s.log(), "Error loading new config")
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	conn := must(grpc.NewClient("unix:"+s.socket, plain, grpc.WithInitialWindowSize(1<<20)))
	t.Cleanup(func() { conn.Close() })
	s.client = rls.NewRateLimitServiceClient(conn)
	return s
}

func (s *service) call(request *rls.RateLimitRequest) (*rls.RateLimitResponse, error) {
	ctx, cancel := context.WithTimeout(context.Background(), deadline)
	defer cancel()
	return s.client.ShouldRateLimit(ctx, request, grpc.WaitForReady(true))
}

// withinOneHour repeats a run that failed across a full hour, where windows end.
func withinOneHour(t testing.TB, run func() error) {
	for {
		hour := (time.Now().Unix() - 1) / 3600
		if err := run(); err == nil {
			return
		} else if (time.Now().Unix()+1)/3600 == hour {
			t.Fatal(err)
		}
	}
}
