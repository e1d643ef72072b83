// Members for the console's tests: nginx and Envoy with configurations of a test's own.

import { spawn } from 'node:child_process';
import { createSocket } from 'node:dgram';
import { once } from 'node:events';
import { chmodSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { connect, createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';

export const TOKEN = '0123456789abcdef';

/** The environment of a member that finds `TOKEN` as its generated token in this folder. */
export function stateIn(folder) {
  writeFileSync(join(folder, 'admin-token'), TOKEN, { mode: 0o600 });
  return { ...process.env, STATE_DIRECTORY: folder };
}

/** A UDP port that the kernel has chosen. */
export async function udpPort() {
  const socket = createSocket('udp4').bind(0, '127.0.0.1');
  await once(socket, 'listening');
  const { port } = socket.address();
  await once(socket.close(), 'close');
  return port;
}

/** A connection keeps the port until the test ends, so only a server that asks for it gets it. */
async function tcpPort(t) {
  const server = createServer().listen(0, '127.0.0.1');
  await once(server, 'listening');
  const { port } = server.address();
  const client = connect(port, '127.0.0.1');
  const [holder] = await once(server, 'connection');
  server.close();
  t.after(() => {
    client.destroy();
    holder.destroy();
  });
  return port;
}

/** The `gossip` of a gabiond. */
export function gossip(own, peers) {
  const others = peers.filter((port) => port !== own);
  const list = others.map((port) => `'127.0.0.1:${port}'`).join(', ');
  return `gossip: {bind: '127.0.0.1:${own}', cluster_id: test}\ndiscovery: {static: [${list}]}\n`;
}

/** Starts nginx with two workers. `X-Real-IP` names the client, and `limit` applies to `/`. */
export async function startNginx(t, http, limit) {
  const { GABION_MODULE, NGINX_BINARY = 'nginx' } = process.env;
  const folder = mkdtempSync(join(tmpdir(), 'gabion-console-nginx-'));
  chmodSync(folder, 0o755);
  const port = await tcpPort(t);
  const paths = ['client_body', 'proxy', 'fastcgi', 'uwsgi', 'scgi'];
  writeFileSync(
    join(folder, 'nginx.conf'),
    `load_module ${GABION_MODULE}; daemon off; pid pid; worker_processes 2; events {}
    http {
      access_log off; ${paths.map((name) => `${name}_temp_path ${name};`).join(' ')}
      set_real_ip_from 127.0.0.1; ${http}
      server {
        listen 127.0.0.1:${port};
        location / { ${limit}; empty_gif; }
        location /admin/ { gabion_admin; }
      }
    }`,
  );
  const words = ['-p', folder, '-c', 'nginx.conf', '-e', 'log'];
  const child = spawn(NGINX_BINARY, words, { stdio: 'inherit', env: stateIn(folder) });
  t.after(async () => {
    if (child.kill()) await once(child, 'exit');
    rmSync(folder, { recursive: true });
  });
  const get = (headers) => statusOf(port, headers);
  const isUp = () => fetch(`http://127.0.0.1:${port}/admin/healthz`).then(Boolean, () => false);
  const reload = () => child.kill('SIGHUP');
  return { get, isUp, reload, address: `http://127.0.0.1:${port}/admin/ui/` };
}

/** Starts an Envoy whose module has this configuration, and that answers every request itself. */
export async function startEnvoy(t, config) {
  const { ENVOY_BINARY, GABION_MODULE } = process.env;
  const [port, admin] = [await tcpPort(t), await tcpPort(t)];
  const typed = (name, kind, fields) => ({
    name,
    typed_config: { '@type': `type.googleapis.com/envoy.extensions.filters.${kind}`, ...fields },
  });
  const module = typed('gabion', 'http.dynamic_modules.v3.DynamicModuleFilter', {
    dynamic_module_config: { name: 'gabion_envoy' },
    filter_name: 'gabion',
    filter_config: {
      '@type': 'type.googleapis.com/google.protobuf.StringValue',
      value: `admin_bind: 127.0.0.1:${admin}\n${config}`,
    },
  });
  const routes = [{ match: { prefix: '/' }, direct_response: { status: 200 } }];
  const manager = typed('http', 'network.http_connection_manager.v3.HttpConnectionManager', {
    stat_prefix: 'edge',
    http_filters: [module, typed('router', 'http.router.v3.Router', {})],
    route_config: { virtual_hosts: [{ name: 'all', domains: ['*'], routes }] },
  });
  const listener = {
    address: { socket_address: { address: '127.0.0.1', port_value: port } },
    filter_chains: [{ filters: [manager] }],
  };
  const bootstrap = JSON.stringify({ static_resources: { listeners: [listener] } });
  const words = ['--concurrency', '2', '--disable-hot-restart', '--log-level', 'error'];
  const folder = mkdtempSync(join(tmpdir(), 'gabion-console-envoy-'));
  const env = { ...stateIn(folder), ENVOY_DYNAMIC_MODULES_SEARCH_PATH: dirname(GABION_MODULE) };
  const options = { stdio: 'inherit', env };
  const child = spawn(ENVOY_BINARY, ['--config-yaml', bootstrap, ...words], options);
  t.after(async () => {
    if (child.kill()) await once(child, 'exit');
    rmSync(folder, { recursive: true });
  });
  // Any request to the listener could be counted, so only its port is tried.
  const isUp = async () => {
    const socket = connect(port, '127.0.0.1');
    const isOpen = await once(socket, 'connect').then(Boolean, () => false);
    socket.destroy();
    return isOpen && fetch(`http://127.0.0.1:${admin}/readyz`).then(({ ok }) => ok, () => false);
  };
  const get = (headers) => statusOf(port, headers);
  return { get, isUp, address: `http://127.0.0.1:${admin}/ui/` };
}

async function statusOf(port, headers) {
  const response = await fetch(`http://127.0.0.1:${port}/`, { headers });
  await response.arrayBuffer();
  return response.status;
}
