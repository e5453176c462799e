// The page in Chromium, against three hosts. The tests build on each other, as a user's first day does.
//
// With PLASMAVMC_SCREENSHOTS=1, they renew the pictures in docs/images.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { once } from 'node:events';
import { readFileSync, writeFileSync } from 'node:fs';
import { get } from 'node:https';
import { text } from 'node:stream/consumers';
import { after, test } from 'node:test';
import axe from 'axe-core';
import { WITHIN_MS, ask, cli, json, lab, launch, until } from './lab.mjs';
import { mailServer, webhook } from './receivers.mjs';

const KEY = 'ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl me@laptop';
const origins = lab.servers.map((server) => `https://${server}`);
const here = lab.publisher.split(':')[0];
const [hook, mail, browser] = await Promise.all([webhook(here), mailServer(here), launch()]);
/** Errors of scripts, and whatever the content security policy has refused. */
const faults = [];
after(() => browser.close());

/** A browser of its own, with what a user does in it. */
async function visitor(viewport = { width: 1280, height: 720 }) {
  const context = await browser.newContext({ viewport, locale: 'en-GB' });
  context.setDefaultTimeout(WITHIN_MS);
  const page = await context.newPage();
  page.on('pageerror', (error) => faults.push(error.stack));
  page.on('console', (message) => /Content.Security|Trusted/i.test(message.text()) && faults.push(message.text()));
  const top = async () => ((await page.locator('dialog[open]').count()) ? page.locator('dialog[open]').last() : page);
  return Object.assign(page, {
    sees: (text) => page.getByText(text).filter({ visible: true }).first().waitFor(),
    follows: (name) => page.getByRole('link', { name, exact: true }).first().click(),
    presses: async (name) => (await top()).getByRole('button', { name, exact: true }).click(),
    row: (name) => page.getByRole('row').filter({ has: page.getByText(name, { exact: true }) }),
    async fills(fields) {
      for (const [label, value] of Object.entries(fields))
        await (await top()).getByLabel(label, { exact: true }).fill(value);
    },
  });
}

/** Checks the view with axe-core, light and dark, and takes its picture. */
async function audit(page, picture, scheme = 'light') {
  if (!(await page.evaluate('!!window.axe'))) await page.evaluate(axe.source);
  for (const colorScheme of ['dark', 'light']) {
    await page.emulateMedia({ colorScheme });
    const options = colorScheme === 'dark' ? { runOnly: ['color-contrast'] } : {};
    const { violations } = await page.evaluate(
      (options) => axe.run({ ...options, resultTypes: ['violations'] }),
      options,
    );
    assert.deepEqual(
      violations.map(({ id, nodes }) => `${colorScheme} ${id}: ${nodes[0].html} ${nodes[0].failureSummary}`),
      [],
    );
    const directory = process.env.PLASMAVMC_SCREENSHOTS ? '../docs/images' : lab.directory;
    if (!picture || colorScheme !== scheme) continue;
    const height = await page.evaluate(() => document.querySelector('main').getBoundingClientRect().bottom);
    await page.screenshot({
      path: `${directory}/${picture}.png`,
      clip: { x: 0, y: 0, ...page.viewportSize(), height },
    });
  }
}

const page = await visitor();
let hasFailed = false;

/** After a failure, the later tests would only wait in vain. */
function step(name, run) {
  test(name, async (context) => {
    assert(!hasFailed, 'an earlier test has failed');
    hasFailed = true;
    await run().catch(async (error) => {
      for (const open of browser.contexts().flatMap((it) => it.pages()))
        context.diagnostic(await open.innerText('body'));
      throw error;
    });
    assert.deepEqual(faults, []);
    hasFailed = false;
  });
}

async function logsIn(guest, name, password) {
  await guest.goto(origins[1]);
  await guest.fills({ Name: name, Password: password });
  await guest.presses('Log in');
  await guest.sees(/a host failure|Quorum at risk|Not enough capacity|Failover (requires|status)/);
}

step('a link logs in once, and plain HTTP leads to HTTPS', async () => {
  const link = await cli('login --web');
  const answer = await page.goto(link.replace('https', 'http'));
  await page.sees('No VMs yet. The cluster tolerates a host failure.');
  assert.equal(page.url(), `${origins[0]}/#/`);
  assert.match(answer.headers()['content-security-policy'], /^default-src 'none'; script-src 'self';/);
  const [cookie] = await page.context().cookies();
  assert.deepEqual([cookie.httpOnly, cookie.secure, cookie.sameSite], [true, true, 'Strict']);
  await cli(
    'vm create web --vcpus 1 --memory 128M --disk pool=default,size=16M --replicas 2 --prefer-host h2 --nic network=private',
    { more: lab.micro },
  );

  const stranger = await visitor();
  await stranger.goto(link);
  await stranger.sees('This link has expired or was already used');
  await audit(stranger);
  // Neither half of a login is enough.
  await stranger.evaluate((key) => localStorage.setItem('key', key), await page.evaluate('localStorage.key'));
  await stranger.reload();
  await stranger.sees('Password');
  await stranger.context().addCookies([cookie]);
  await stranger.reload();
  await stranger.sees('Password');
  await stranger.close();
});

step('a form with three mistakes keeps what was typed, and its command and file make the same VM', async () => {
  await page.follows('New VM');
  await page.fills({ Name: 'My DB', vCPUs: 'two', Memory: '64', Disk: '64M', 'SSH keys': KEY });
  await page.presses('Create and start');
  await page.sees('Enter a size with a unit');
  assert.equal(await page.locator('[aria-invalid=true]').count(), 3);
  await audit(page);
  // Only the server knows this one.
  await page.fills({ Name: 'db', vCPUs: '1', Memory: '1M' });
  await page.getByLabel('Image').selectOption('debian-12');
  await page.presses('Create and start');
  await page.locator('.field', { hasText: 'Memory' }).getByText(/16/).waitFor();
  assert.equal(await page.getByLabel('SSH keys').inputValue(), KEY);
  await page.fills({ Memory: '64M' });
  await audit(page, 'new-vm');
  const [command, file] = await page.locator('pre').allInnerTexts();
  await page.presses('Create and start');
  await page.getByRole('heading', { name: 'db' }).waitFor();
  await page.sees('running on');

  const [, line, key] = command.match(/^plasmavmc (.*) '(.*)'$/);
  await cli(line.replace('create db', 'create by-command --stopped'), { more: [key] });
  writeFileSync(`${lab.directory}/vm.yaml`, file.replaceAll('db', 'by-file'));
  await cli(`apply --yes -f ${lab.directory}/vm.yaml`);
  const essence = async (name) => {
    const { vcpus, memory_mb, disks, nics, cloud_init } = (await json(`vm get ${name}`)).spec;
    return [vcpus, memory_mb, disks[0].image, disks[0].size_mb, nics[0].named, cloud_init.ssh_keys];
  };
  for (const name of ['by-command', 'by-file']) assert.deepEqual(await essence(name), await essence('db'));
});

step('an edit says what happens now, and what at the next start', async () => {
  await page.follows('Edit');
  await page.fills({ 'Disk root': '32M' });
  await page.sees('disks cannot shrink');
  await page.fills({ 'Disk root': '64M', Memory: '96M', Labels: 'env=prod', Notes: 'Orders of the <b>shop</b>.' });
  await page.sees('Restart to apply: memory.');
  await page.sees('Applies immediately: labels and notes.');
  await audit(page);
  await page.presses('Save');
  await page.sees('Saved.');
  await page.follows('Summary');
  await page.sees('Orders of the <b>shop</b>.');
  // This guest has no system, and so no agent.
  await page.sees('Measured by the host');
  await page
    .locator('.chart', { hasText: 'Memory' })
    .getByText(/[1-9]\d* % used/)
    .waitFor();
  await page.follows('Placement');
  await page.sees(/placed on h\d/i);
  await audit(page);
  await page.follows('Events');
  await page.sees('VM db was created');
});

step('search opens a VM, whose console and screen work from another host', async () => {
  await page.keyboard.press('/');
  await page.keyboard.type('we');
  await audit(page);
  await page.keyboard.press('Enter');
  await page.sees('running on h2');
  await page.getByText('responding', { exact: true }).waitFor();
  await page.follows('Screen');
  const isPainted = () => {
    const canvas = document.querySelector('.screen canvas');
    return (
      canvas?.width > 600 &&
      canvas
        .getContext('2d')
        .getImageData(0, 0, 600, 100)
        .data.some((byte, index) => index % 4 < 3 && byte > 100)
    );
  };
  await until('the screen', () => page.evaluate(isPainted));
  await audit(page);
  await page.follows('Console');
  await page.locator('.xterm-rows').getByText(/\S/).first().waitFor();
  // The guest's kernel repeats it. The terminal shows nothing by itself.
  await page.keyboard.type('hello from the page\n');
  await page.locator('.xterm-rows').getByText('hello from the page').waitFor();
  await audit(page, 'console', 'dark');
  await page.keyboard.press('Control+]');
  assert.equal(await page.evaluate('document.activeElement.textContent'), 'Console');

  // This guest has neither users nor chpasswd.
  const prepare =
    'echo cloud:x:1000:1000::/:/bin/sh >>/etc/passwd; rm -f /bin/chpasswd; printf "#!/bin/sh\\ncat >/set" >/bin/chpasswd; chmod +x /bin/chpasswd';
  await cli('guest exec web -- sh -c', { more: [prepare] });
  await page.presses('Set a password…');
  await page.fills({ Password: "it's $secret" });
  await page.presses('Set');
  await page.sees('Log in as cloud.');
  await page.presses('Close');
  assert.equal(await cli('guest exec web -- cat /set'), "cloud:it's $secret");
});

step('a VM has charts, migrates and reboots', async () => {
  await page.follows('Summary');
  await page.sees('protected: ');
  await page.waitForFunction(() => document.querySelector('.chart path.line0')?.getAttribute('d'));
  await audit(page);
  await page.presses('Month');
  await page.presses('Hour');
  await page.presses('Migrate…');
  await page.getByLabel('Destination host', { exact: true }).selectOption('h3');
  await audit(page);
  await page.presses('Migrate');
  await page.sees('running on h3');
  await cli('vm start web --wait=agent');
  await page.presses('Reboot');
  await page.getByRole('list', { name: 'Active and failed operations' }).getByText('reboot').first().waitFor();
  await page.getByRole('list', { name: 'Active and failed operations' }).waitFor({ state: 'detached' });
});

step('several VMs at a time, a refusal, and a VM that is gone', async () => {
  await page.follows('Overview');
  await page.getByLabel('Filter VMs').fill('by-');
  await page.getByLabel('Select all').check();
  await page.presses('Start');
  await page.sees('All 4 VMs running. The cluster tolerates a host failure.');
  await page.getByLabel('Filter VMs').fill('');
  await page.row('db').getByText('% of').first().waitFor();
  await audit(page);
  await page.setViewportSize({ width: 390, height: 720 });
  assert.equal(await page.evaluate('document.documentElement.scrollWidth'), 390);
  await audit(page, 'phone', 'dark');
  await page.setViewportSize({ width: 1280, height: 720 });
  await page.presses('Shut down');
  await page
    .getByRole('listitem')
    .filter({ hasText: 'by-file' })
    .getByText('The guest agent did not respond')
    .waitFor();
  await page.presses('Power off…');
  await page.presses('Power off');
  await page.sees('2 VMs running, 2 stopped.');
  await page.follows('by-file');
  await page.presses('Delete…');
  await page.presses('Delete');
  await page.sees('VM not found');
  await cli('vm delete by-command --yes');
  await page.reload();
});

step('an ISO is known by its address, and a VM from one needs no agent to shut down', async () => {
  await page.follows('Images');
  await page.presses('Download from URL');
  await page.fills({ URL: 'https://nas.lan/installer.iso' });
  await page.locator('option:checked', { hasText: 'from file extension: iso' }).waitFor({ state: 'attached' });
  await page.presses('Cancel');

  const disc = Buffer.alloc(1 << 20);
  disc.write('\x01CD001\x01', 32768);
  writeFileSync(`${lab.directory}/installer.iso`, disc);
  await cli(`image import ${lab.directory}/installer.iso --name installer`);
  await page.goto(`${origins[0]}/#/new`);
  await page.getByLabel('Image').selectOption('installer');
  await page.fills({ Name: 'from-iso', vCPUs: '1', Memory: '64M', Disk: '16M' });
  await page.presses('Create and start');
  await page.getByRole('heading', { name: 'from-iso' }).waitFor();
  assert.match((await json('vm get from-iso')).spec.agent, /optional/i);
  await cli('vm delete from-iso --yes --force');
});

step('images and networks are added and deleted', async () => {
  await page.follows('Images');
  await page.presses('Download alpine');
  await page.getByRole('button', { name: 'Delete alpine' }).waitFor();
  await audit(page);
  await page.presses('Delete alpine');
  await page.presses('Delete');
  await page.getByRole('button', { name: 'Download alpine' }).waitFor();
  await page.follows('Networks');
  await page.presses('New network');
  await page.fills({ Name: 'backend', Subnet: '10.91.0.0/99' });
  await page.presses('Create');
  await page.locator('[aria-invalid=true]').fill('10.91.0.0/24');
  await page.presses('Create');
  await page.row('backend').getByText('Private (NAT), 10.91.0.0/24').waitFor();
  await audit(page);
  await page.presses('Delete private');
  await page.presses('Delete');
  await page.getByRole('alert').getByText(/VMs?/).waitFor();
  await page.presses('Cancel');
});

step('a snapshot is taken, reverted to and deleted, and a backup is made', async () => {
  // Its disk is created at the first start. After that it stays off, so that no guest has to boot.
  await cli('vm create files --vcpus 1 --memory 128M --disk pool=default,size=16M,format=qcow2 --replicas 1', {
    more: lab.micro,
  });
  await cli('vm stop files --force');
  await page.follows('Overview');
  await page.sees('Backups: none.');
  await page.follows('files');
  await page.follows('Snapshots');
  for (const name of ['one', 'two']) {
    await page.presses('Take a snapshot…');
    await page.fills({ Name: name, Description: 'before the upgrade' });
    await page.presses('Take snapshot');
    await page.row(name).getByText('before the upgrade').waitFor();
    await page.locator('dialog, .activity').first().waitFor({ state: 'detached' });
  }
  await audit(page);
  await page.presses('Clone one');
  await page.fills({ Name: 'files' });
  await page.locator('dialog').getByRole('button', { name: 'Clone' }).click();
  await page.sees('already exists');
  await page.presses('Cancel');
  await page.presses('Revert to one');
  await page.sees('Later snapshots are kept.');
  await page.presses('Revert');
  for (const name of ['undo', 'two', 'one']) {
    const button = page.getByRole('button', { name: `Delete ${name}` });
    await button.waitFor();
    await page.locator('dialog, .activity').first().waitFor({ state: 'detached' });
    await page.presses(`Delete ${name}`);
    await page.presses('Delete');
    await button.waitFor({ state: 'detached' });
  }
  await page.sees('No snapshots.');

  await page.follows('Backups');
  await page.sees('plasmavmc backup target add');
  await cli(`backup target add nas ${lab.directory}/nas`);
  await page.presses('Back up now');
  await page.row('manual').getByText('consistent (VM stopped)').waitFor();
  await audit(page);
  await page.getByRole('button', { name: /^Get files/ }).click();
  await page.presses('disk0');
  await page.sees('NTFS can be read');
  await page.presses('Close');
  await page.getByRole('button', { name: /^Restore [0-9a-f]{8}$/ }).click();
  await page.sees('and all snapshots of the VM');
  await page.presses('Restore');
  await until('the restore', async () => /restore.*files.*done/.test(await cli('op list --all')));
  await page.follows('Overview');
  await page.sees(/Backups: 1 of 3 VMs with disks, at most .* old; none restore-tested/);
  await page.sees('confirm the key of the backup target');
  await cli('vm delete files --yes');
  await cli('backup target remove nas --yes');
});

step('a viewer only looks, and a limited user sees only its own VMs', async () => {
  await page.follows('Users');
  await page.presses('New user');
  await page.fills({ Name: 'vera', Password: 'correct horse', 'Restrict to VMs with label': 'env=prod' });
  await page.getByLabel('Role').selectOption({ label: 'viewer: read-only access' });
  await page.presses('Add');
  await page.sees('plasmavmc login vera.');
  await page.presses('Close');
  await audit(page);

  const vera = await visitor();
  await vera.goto(origins[1]);
  await vera.fills({ Name: 'vera', Password: 'wrong horse' });
  await vera.presses('Log in');
  await vera.sees('Incorrect user name or password.');
  await logsIn(vera, 'vera', 'correct horse');
  assert.deepEqual(await vera.getByRole('rowheader').allInnerTexts(), ['db']);
  assert.equal(await vera.getByText('New VM').count(), 0);
  for (const path of ['users', 'vms/db/serial']) {
    await vera.goto(`${origins[1]}/#/${path}`);
    await vera.sees(/permission denied: the role \w+ is required, but vera has/i);
  }
  await vera.goto((await cli('login --web')).replace(origins[0], origins[1]));
  await vera.sees('You are already logged in as vera.');
  const spare = await vera.evaluate('localStorage.spare');
  await vera.presses('Log out');
  await vera.sees('Password');
  await vera.goto(`${origins[2]}/#login=${spare}`);
  await vera.sees('This link has expired or was already used');
  await vera.close();
  await page.follows('Log');
  await page.follows('Audit log');
  await page.sees(/vera.*Console/);
  await audit(page);
});

step('a login that ends loses nothing that was typed', async () => {
  await cli('user add otto --role operator');
  await cli('user password otto', { input: 'first password\n' });
  const otto = await visitor();
  await logsIn(otto, 'otto', 'first password');
  await otto.follows('New VM');
  await otto.fills({ Name: 'half-done' });
  await cli('user password otto', { input: 'second password\n' });
  await otto.sees('You have been logged out');
  await otto.fills({ Name: 'otto', Password: 'second password' });
  await otto.presses('Log in');
  await otto.locator('dialog').waitFor({ state: 'detached' });
  assert.equal(await otto.getByLabel('Name').inputValue(), 'half-done');

  await otto.follows('Settings');
  await otto.presses('Set your password…');
  await otto.fills({ 'Current password': 'first password', 'New password': 'third password' });
  await otto.presses('Set');
  await otto.sees('This value is incorrect.');
  await otto.presses('Cancel');
  // The answer of a server that does not know a call.
  await otto.route('**/ListNetworks', (route) => route.continue({ url: `${route.request().url()}OfTomorrow` }));
  await otto.follows('Networks');
  await otto.sees('This server is older than the page');
  await otto.close();
});

step('settings are saved, and a test alert arrives by webhook and by mail', async () => {
  await page.follows('Settings');
  await page.fills({ Webhook: `http://${here}:9/closed`, 'Public keys': KEY, 'Freeze after': '60' });
  await page.presses('Save and send a test');
  await page.sees('The webhook failed');
  await page.fills({
    Webhook: hook.url,
    'Mail server': mail.url,
    'Mail user': 'vms',
    'Mail password': 'rosebud',
    From: 'vms@example.org',
    To: 'me@example.org',
  });
  await page.presses('Save and send a test');
  await page.sees('a test message was sent');
  assert.match(hook.posts.map((post) => post.text).join(), /this is a test/);
  assert.match(
    mail.mails.join(),
    new RegExp(`AUTH PLAIN ${btoa('\0vms\0rosebud')}.*RCPT TO:<me@example.org>.*this is a test`, 's'),
  );
  assert.doesNotMatch(await cli('alert show --output json'), /rosebud|secret-path/);
  await page.presses('Save keys');
  await page.getByText('Saved.', { exact: true }).waitFor();
  assert.match(await cli('cluster ssh-keys'), /me@laptop/);
  await page.presses('Save timings');
  await page
    .getByRole('alert')
    .getByText(/failover/i)
    .waitFor();
  await audit(page);
});

step('a host is drained, and dies under the page, which goes on elsewhere and shows the VM move', async () => {
  await page.follows('Hosts');
  await page.follows('h3');
  await page.row('web').getByText('restarts within seconds').waitFor();
  await audit(page);
  await page.presses('Drain…');
  await page.presses('Drain');
  await page.sees('No VMs would be affected.');
  await page.presses('Activate');
  await page.sees('online');
  if ((await json('vm get web')).host !== 'h1') await cli('vm migrate web h1');
  // The page may still show the state from before the migration.
  await until('the resync', async () => /^replicas +protected/m.test(await cli('vm get web')));
  await page.follows('Overview');
  await page.sees('All 2 VMs running. The cluster tolerates a host failure.');

  const typist = await page.context().newPage();
  await typist.goto(`${origins[0]}/#/new`);
  await typist.getByLabel('Name').fill('half-done');

  await ask('power-cut', 0);
  await page.sees('h1 is not responding.');
  await page.waitForURL((url) => origins.slice(1).includes(url.origin));
  await page.sees('All 2 VMs running. Quorum at risk: h1 is unreachable.');
  await page
    .row('web')
    .getByText(/^h[23]$/)
    .waitFor();
  await audit(page, 'host-lost', 'dark');
  await typist.getByText('Automatic redirect is paused').waitFor();
  assert.equal(await typist.getByLabel('Name').inputValue(), 'half-done');
  await typist.close();
  const told = (kind) => hook.posts.filter((post) => post[kind].includes('host h1 is offline')).length;
  await until('the alert', () => told('begun'));
  await ask('power-on', 0);
  await until('the end of the alert', () => told('over'));
  assert.deepEqual([told('begun'), told('over')], [1, 1]);
});

step('a new host appears when its command is pasted', async () => {
  await page.follows('Hosts');
  await page.presses('Add a host');
  await ask('join', 3, (await page.locator('pre').innerText()).split(' ').pop());
  await page.sees('h4 has joined.');
  await audit(page);
  await page.presses('Close');
  await page.row('h4').getByText('online').waitFor();
  await audit(page);
});

step('a guest with the agent has more charts', async () => {
  await cli('vm start web --wait=agent');
  const agent = `${lab.cli}-agent`;
  const [library] = execFileSync('ldd', [agent], { encoding: 'utf8' }).match(/\/\S*libgcc_s\S*/);
  await cli(`guest cp ${agent} web:/agent`);
  await cli(`guest cp ${library} web:/libgcc_s.so.1`);
  await cli('guest exec web -- sh -c', { more: ['LD_LIBRARY_PATH=/ setsid /agent >/dev/null 2>&1 &'] });
  await page.follows('Overview');
  await page.follows('web');
  await page.sees('Reported by the guest.');
  // The chart of the load appears only once the guest has had some.
  await page.waitForFunction(
    () => [...document.querySelectorAll('.chart path.line0')].filter((it) => it.getAttribute('d')).length >= 5,
  );
  await audit(page, 'vm');
});

step('the metrics have all that the dashboard shows', async () => {
  const authorization = `Bearer ${(await cli('user add prometheus --role viewer --quiet')).split('.').slice(0, 2).join('.')}`;
  const read = async (origin) =>
    text(
      (await once(get(`${origin}/metrics`, { headers: { authorization }, rejectUnauthorized: false }), 'response'))[0],
    );
  const texts = await Promise.all(origins.map(read));
  const names = readFileSync('../packaging/grafana.json', 'utf8').match(/plasmavmc_\w+/g);
  assert.deepEqual(
    names.filter((name) => !texts.join().includes(`${name}{`)),
    // This guest has no file system.
    ['plasmavmc_guest_disk_ratio'],
  );
  assert.match(texts.join(), /plasmavmc_vm_memory_ratio\{vm="db"\} [01]/);
});

step('without a majority, the page says so and shows what its server knows', async () => {
  const others = origins.flatMap((origin, host) => (page.url().startsWith(origin) ? [] : [host]));
  for (const host of others) await ask('power-cut', host);
  await page.goto('about:blank');
  await page.goto(origins.find((_, host) => !others.includes(host)));
  await page.sees('No quorum: this host cannot reach a majority of the cluster.');
  await page.row('web').waitFor();
  await audit(page);
});
