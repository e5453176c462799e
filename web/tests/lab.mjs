// The cluster that tests/src/page.rs has started, and a browser for it.
import { execFile } from 'node:child_process';
import { existsSync } from 'node:fs';
import { connect } from 'node:net';
import { text } from 'node:stream/consumers';
import { setTimeout as pause } from 'node:timers/promises';
import { promisify } from 'node:util';
import { chromium } from 'playwright-core';

export const lab = JSON.parse(process.env.LAB);
/** Guests are emulated, and other tests run at the same time. */
export const WITHIN_MS = 90_000;

/** Asks the program that owns the hosts. */
export async function ask(...words) {
  const socket = connect(lab.socket);
  socket.write(`${words.join(' ')}\n`);
  return JSON.parse(await text(socket));
}

/** Runs `plasmavmc` as root. The first argument is split into words. */
export async function cli(line, { more = [], input = '' } = {}) {
  const env = { PLASMAVMC_SERVER: lab.servers.join(','), PLASMAVMC_AUTHORITY: lab.authority, HOME: lab.directory };
  const run = promisify(execFile)(lab.cli, [...line.split(' '), ...more], { env, timeout: WITHIN_MS });
  run.child.stdin.on('error', () => {}).end(input);
  return (await run).stdout.trim();
}

export const json = async (line) => JSON.parse(await cli(`${line} --output json`));

/** Looks again and again, until `look` returns something. */
export async function until(what, look) {
  for (const began = Date.now(); Date.now() - began < WITHIN_MS; await pause(100)) {
    const found = await look();
    if (found) return found;
  }
  throw new Error(`${what}: not in time`);
}

export function launch() {
  const executablePath = process.env.PATH.split(':')
    .map((directory) => `${directory}/chromium`)
    .find(existsSync);
  // As a user who has clicked the warning away.
  return chromium.launch({
    executablePath,
    args: ['--ignore-certificate-errors', '--no-proxy-server', '--disable-gpu'],
  });
}
