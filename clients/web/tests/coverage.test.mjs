// The page keeps up with the API. These tests read the sources, and need no cluster.
import assert from 'node:assert/strict';
import { readFileSync, readdirSync } from 'node:fs';
import { test } from 'node:test';

const OVERVIEW = 'WatchOverview sends the same';
const BEFORE_CLUSTER = 'it happens on a host that is in no cluster yet, and so has no certificate and no page';
const CONVERSION = 'the client converts disk files with qemu-img; the page uploads a disk as an image instead';

/** Public calls that the page does not make, and why. */
const UNUSED = {
  Admit: BEFORE_CLUSTER,
  Connect: 'browsers cannot stream requests; the server makes this call for the WebSocket of the screen',
  Console: 'browsers cannot stream requests; the server makes this call for the WebSocket of the serial console',
  ExportVm: 'a browser cannot write sparse disk files; the page downloads single files instead',
  GetHost: OVERVIEW,
  GetVm: OVERVIEW,
  ImportVm: CONVERSION,
  Init: BEFORE_CLUSTER,
  InstallPackage: 'UpgradeCluster does this for each host',
  Join: BEFORE_CLUSTER,
  ListHosts: OVERVIEW,
  ListVms: OVERVIEW,
  PlanEnvironment: 'PlanEnvironmentFile does the same for a text',
  PrepareHostShutdown: 'PowerHost does this first',
  WaitOperation: 'WatchOperation also has the progress',
  WatchVms: OVERVIEW,
};

function sources(directory, pattern) {
  const names = readdirSync(directory, { recursive: true }).filter((name) => pattern.test(name));
  return names.map((name) => ({ name, text: readFileSync(`${directory}/${name}`, 'utf8') }));
}

const page = sources('page', /^(?!gen\/).*\.tsx?$/);
const pageText = page.map(({ text }) => text).join('\n');
const reasons = readFileSync('../../plasmavmc-types/src/reason.rs', 'utf8')
  .match(/^reasons! \{(.*?)^\}/ms)[1]
  .match(/\w+(?=[,\]])/g);

test('every public call is used, or listed with a reason', () => {
  const clients = new Map(
    [...pageText.matchAll(/(\w+): createClient\((\w+)/g)].map(([, client, service]) => [service, client]),
  );
  const protos = sources('../../proto/plasmavmc', /^(?!node).*\.proto$/)
    .map(({ text }) => text)
    .join('\n');
  const unused = [...protos.matchAll(/^service (\w+) \{(.*?)^\}/gms)].flatMap(([, service, body]) =>
    [...body.matchAll(/^ +rpc (\w+)/gm)].flatMap(([, call]) => {
      const use = new RegExp(
        `(api\\.${clients.get(service)}|${service}\\.method)\\s*\\.${call[0].toLowerCase()}${call.slice(1)}\\b`,
      );
      return use.test(pageText) ? [] : [call];
    }),
  );
  assert.deepEqual(unused.sort(), Object.keys(UNUSED));
});

test('every error reason has its own words, and no words are left over', () => {
  const words = reasons.map((name) => name.replace(/\B[A-Z]/g, '_$&').toUpperCase());
  const table = readFileSync('page/words/reasons.ts', 'utf8');
  const known = [...table.matchAll(/^ {2}'?([A-Z_ ]+)'?:/gm)].flatMap(([, key]) => key.split(' '));
  assert.deepEqual(known.sort(), words.sort());
});

test('the servers use every error reason', () => {
  const code = ['api', 'core', 'disks', 'host', 'server', 'store']
    .flatMap((name) => sources(`../../plasmavmc-${name}/src`, /^(?!.*(tests|samples|simulated)).*\.rs$/))
    .map(({ text }) => text.split('#[cfg(test)]\nmod tests {')[0]);
  const used = new Set(code.join('\n').match(/(?<=\bReason::)\w+/g));
  const unused = reasons.filter((name) => !used.has(name));
  assert.deepEqual(unused, []);
});

test('no text names a flag or a command, except the equivalent one', () => {
  const [showsCommands, rewords] = [/<Copy |<code>|text=[{"]/, /^(views\/new-vm\.tsx|words\/index\.ts)$/];
  const lines = page.filter(({ name }) => !rewords.test(name)).flatMap(({ text }) => text.split('\n'));
  const naming = lines.filter((line) => /\s--[a-z]|plasmavmc [a-z]/.test(line) && !showsCommands.test(line));
  assert.deepEqual(naming, []);
});

test('each everyday task has its step in a proof', () => {
  const proofs = readFileSync('../../tests/proofs.toml', 'utf8');
  const rows = [
    ...readFileSync('../../docs/DEVELOPING-WEB.md', 'utf8').matchAll(/^\| .*? \| `(page-\w+)` \| (.*?) \|/gm),
  ];
  assert.equal(rows.length, 36);
  for (const [, proof, step] of rows) {
    const [, script] = new RegExp(`name = "${proof}"\n.*\nrun = "torture page (.*)"`).exec(proofs);
    assert(readFileSync(script, 'utf8').includes(`\nstep('${step}',`), `${script} has no step "${step}"`);
  }
});
