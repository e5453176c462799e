// The page in Chromium, against three hosts: every view, with small guests. tasks.test.mjs has the longer tasks.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { createHash } from 'node:crypto';
import { once } from 'node:events';
import { readFileSync, writeFileSync } from 'node:fs';
import { get } from 'node:https';
import { text } from 'node:stream/consumers';
import { after } from 'node:test';
import { DESKTOP, PHONE, audit, origins, step, visitor } from './browser.mjs';
import { ISO_GREETING, SSH_KEY, bootableIso } from './fixtures.mjs';
import { ask, cli, guest, json, lab, launch, until, untilIdle, untilProtected, untilVm, vm } from './lab.mjs';
import { mailServer, webhook } from './receivers.mjs';

const here = lab.publisher.split(':')[0];
const [hook, mail, browser] = await Promise.all([webhook(here), mailServer(here), launch()]);
const page = await visitor(browser);
const activity = page.getByRole('list', { name: 'Active and failed tasks' });
after(() => browser.close());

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

  const stranger = await visitor(browser);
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
  const link = await page.getByText('What a replica costs').getAttribute('href');
  const manual = await page.evaluate(async (link) => (await fetch(link)).text(), link);
  assert.ok(manual.includes(`id="${link.split('#')[1]}"`), link);
  await page.fills({ Name: 'My DB', vCPUs: 'two', Memory: '64', Disk: '64M', 'SSH keys': SSH_KEY });
  await page.presses('Create and start');
  await page.sees('Enter a size with a unit');
  assert.equal(await page.locator('[aria-invalid=true]').count(), 3);
  await audit(page);
  // Only the server knows this one.
  await page.fills({ Name: 'db', vCPUs: '1', Memory: '1M' });
  await page.field('Image').selectOption('debian-12');
  await page.presses('Create and start');
  await page.locator('.field', { hasText: 'Memory' }).getByText(/16/).waitFor();
  assert.equal(await page.getByLabel('SSH keys').inputValue(), SSH_KEY);
  await page.fills({ Memory: '64M' });
  await audit(page);
  const [command, file] = await page.locator('pre').allInnerTexts();
  await page.presses('Create and start');
  await page.getByRole('heading', { name: 'db' }).waitFor();
  await page.sees('running on');

  const [, line, key] = command.match(/^plasmavmc (.*) '(.*)'$/);
  await cli(line.replace('create db', 'create by-command --stopped'), { more: [key] });
  writeFileSync(`${lab.directory}/vm.yaml`, file.replaceAll('db', 'by-file'));
  await cli(`apply --yes -f ${lab.directory}/vm.yaml`);
  const essence = async (name) => {
    const { vcpus, memory_mb, disks, nics, cloud_init } = (await vm(name)).spec;
    return [vcpus, memory_mb, disks[0].image, disks[0].size_mb, nics[0].named, cloud_init.ssh_keys];
  };
  for (const name of ['by-command', 'by-file']) assert.deepEqual(await essence(name), await essence('db'));
});

step('an edit says what happens now, and what at the next start', async () => {
  await page.opensTab('Hardware');
  await page.begins('Resize or edit root');
  await page.fills({ Size: '32M' });
  await page.sees('disks cannot shrink');
  await page.fills({ Size: '80M' });
  await page.sees('Applies immediately.');
  await page.confirms('Save');
  await page.begins('Edit processor and memory');
  await page.fills({ Memory: '96M' });
  await page.sees('Restart needed for: memory.');
  await page.confirms('Save');
  await page.sees('Memory: now 64 MiB, then 96 MiB.');
  await audit(page);
  await page.presses('Undo');
  await untilVm('db', 'as before', ({ spec, conditions }) => spec.memory_mb == 64 && !conditions.length);
  await cli('vm update db --memory 96M');
  assert.match(await cli('vm pending db'), /memory_mb +64M -> 96M/);
  await page.opensTab('Options');
  await page.fills({ Labels: 'env=prod', Notes: 'Orders of the <b>shop</b>.' });
  await page.sees('Applies immediately.');
  await page.presses('Save');
  await untilVm('db', 'changed', ({ spec }) => spec.labels.env && spec.memory_mb == 96 && spec.disks[0].size_mb == 80);
  await page.opensTab('Summary');
  await page.sees('Orders of the <b>shop</b>.');
  // This guest has no system, and so no agent.
  await page.sees('Measured by the host');
  await page
    .locator('.chart', { hasText: 'Memory' })
    .getByText(/[1-9]\d* % used/)
    .waitFor();
  await page.opensTab('Placement');
  await page.sees(/placed on h\d/i);
  await page.opensTab('Log');
  await page.sees('VM db was updated: memory 96 MiB to 64 MiB.');
  assert.equal(
    await page
      .getByRole('row')
      .filter({ hasText: /create/i })
      .count(),
    1,
    'one action is one line',
  );
  await audit(page);
});

step('search opens a VM, whose console and screen work from another host', async () => {
  await page.keyboard.press('/');
  await page.keyboard.type('we');
  await audit(page);
  await page.keyboard.press('Enter');
  await page.sees('running on h2');
  await page.getByText('responding', { exact: true }).waitFor();
  await page.opensTab('Console');
  await page.presses('Screen');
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
  await page.presses('Serial');
  await page.locator('.xterm-rows').getByText(/\S/).first().waitFor();
  // The guest's kernel repeats it. The terminal shows nothing by itself.
  await page.keyboard.type('hello from the page\n');
  await page.locator('.xterm-rows').getByText('hello from the page').first().waitFor();
  await audit(page);
  await page.keyboard.press('Control+]');
  assert.equal(await page.evaluate('document.activeElement.textContent'), 'Console');

  // This guest has neither users nor chpasswd.
  const prepare =
    'echo cloud:x:1000:1000::/:/bin/sh >>/etc/passwd; rm -f /bin/chpasswd; printf "#!/bin/sh\\ncat >/set" >/bin/chpasswd; chmod +x /bin/chpasswd';
  await guest('web', prepare);
  await page.begins('Set a password…');
  await page.fills({ Password: "it's $secret" });
  await page.presses('Set');
  await page.sees('Log in as cloud.');
  await page.presses('Close');
  assert.equal(await cli('guest exec web -- cat /set'), "cloud:it's $secret");
});

step('a VM has charts, migrates and reboots', async () => {
  await page.opensTab('Summary');
  await page.sees(/^in sync on h\d$/);
  await page.getByRole('img', { name: 'Chart: CPU' }).hover();
  await page.locator('.chart time').waitFor();
  await page.presses('Year');
  await page.presses('Hour');
  await page.begins('Migrate…');
  await page.field('Destination host').selectOption('h3');
  await audit(page);
  await page.confirms('Migrate');
  await page.sees('running on h3');
  await untilIdle();
  await cli('vm start web --wait=agent');
  await page.picks('Power', 'Reboot');
  await activity.getByText('Reboot').first().waitFor();
  await activity.waitFor({ state: 'detached' });
  await page.opensView('Tasks');
  await page.begins('Reboot');
  await page
    .locator('dialog')
    .getByText(/^(host|root on) h1$/)
    .waitFor();
  await audit(page);
  await page.confirms('Close');
});

step('the charts of a VM outlast its restart', async () => {
  await cli('vm stop web --force');
  const stoppedAt = new Date();
  await cli('vm start web --wait=agent');
  await page.reload();
  await page.opens('web', 'Summary');
  const chart = page.locator('.chart', { hasText: 'CPU' });
  await chart.getByText(/% used/).waitFor();
  await chart.locator('.u-over').hover({ position: { x: 1, y: 20 } });
  assert(new Date(await chart.locator('time').getAttribute('datetime')) < stoppedAt);
});

step('several VMs at a time, a refusal, and a VM that is gone', async () => {
  await page.opensView('Overview');
  await page.getByLabel('Filter VMs').fill('by-');
  await page.getByLabel('Select all').check();
  await page.picks('Power', 'Start');
  await page.sees('All 4 VMs running. The cluster tolerates a host failure.');
  await page.getByLabel('Filter VMs').fill('');
  await page
    .row('db')
    .getByTitle(/% used/)
    .first()
    .waitFor();
  await audit(page);
  await page.setViewportSize(PHONE);
  await audit(page);
  await page.setViewportSize(DESKTOP);
  await page.picks('Power', 'Shut down');
  await page.sees('2 VMs shut down, and stay off');
  await page.confirms('Shut down');
  await page
    .getByRole('listitem')
    .filter({ hasText: 'by-file' })
    .getByText('The guest agent did not respond')
    .waitFor();
  await page.picks('Power', 'Power off…');
  await page.confirms('Power off');
  await page.sees('2 VMs running, 2 stopped.');
  await page.picks('Actions for by-command', 'Rename…');
  await page.fills({ Name: 'typed' });
  await cli('vm delete by-command --yes');
  await page.sees('Somebody has removed this VM meanwhile.');
  assert.equal(await page.field('Name').inputValue(), 'typed');
  await page.confirms('Cancel');
  await page.opens('by-file');
  // Enter cancels a dialog that destroys something, and does nothing in its fields.
  await page.picks('More actions', 'Delete…');
  await page.keyboard.press('Enter');
  await page.locator('dialog[open]').waitFor({ state: 'detached' });
  await page.picks('More actions', 'Delete…');
  await page.field('Keep the disks').press('Enter');
  await page.presses('Delete');
  await page.sees('Type “by-file” here.');
  assert(!(await vm('by-file')).deleting);
  await page.confirmsWith('by-file', 'Delete');
  await page.goto(`${origins[0]}/#/vms/by-file`);
  await page.sees('VM not found');
  await untilIdle();
  await page.reload();
});

step('a file with a mistake shows its line, and a good one is applied', async () => {
  const file = 'environment: shop\nvms:\n  declared:\n    powered_off: true\n    memory_mb: 64M\n    cpus: 1\n';
  const show = async (text) => {
    await page.fills({ 'File (YAML or JSON)': text });
    await page.presses('Show the changes');
  };
  await page.opensView('Files');
  await show(file);
  await page
    .getByRole('alert')
    .filter({ hasText: /^Line 6.*did you mean vcpus/ })
    .waitFor();
  assert.equal(await page.getByRole('button', { name: /^Apply/ }).count(), 0);
  await audit(page);
  await show(file.replace('cpus', 'vcpus'));
  await page.sees('+ vm declared');
  await audit(page);
  await page.begins('Apply 1 change');
  await page.confirms('Close');
  await untilVm('declared', 'created', ({ spec }) => spec.memory_mb == 64);
  await untilIdle();
  await page.getByText('Options', { exact: true }).click();
  await page.field('Delete what this file declared earlier, and no longer does').check();
  await show('environment: shop');
  await page.begins('Apply 1 change');
  await page.fills({ 'Type “delete” to confirm': 'delete' });
  await page.presses('Apply');
  await page.confirms('Close');
  await untilIdle();
  await assert.rejects(vm('declared'), /not found/);
});

step('an ISO is uploaded, boots and is ejected', async () => {
  await page.opensView('Images');
  await page.begins('Upload');
  await page.field('File').setInputFiles(bootableIso('Installer_1.0.iso'));
  await page.confirms('Upload');
  await page.presses('New VM from installer-1.0');
  await page.fills({ Name: 'from-iso', vCPUs: '1', Memory: '64M', Disk: '16M' });
  await page.presses('Create and start');
  await page.presses('Serial');
  await page.sees(ISO_GREETING);
  assert.match((await vm('from-iso')).spec.agent, /optional/i);
  await page.opensTab('Hardware');
  await page.presses('Eject cd0');
  await untilVm(
    'from-iso',
    'without a disc',
    (it) => !it.spec.cdroms[0].image && it.observed_generation === it.generation,
  );
  await cli('vm delete from-iso --yes --force');
});

step('an ISO is downloaded from a URL', async () => {
  const sha256 = createHash('sha256')
    .update(readFileSync(bootableIso('publisher/rescue.iso')))
    .digest('hex');
  await page.opensView('Images');
  await page.begins('Download from URL');
  await page.fills({ URL: `http://${lab.publisher}/rescue.iso` });
  await page.presses('Download');
  await page.sees('Enter the checksum, or allow a download without one.');
  await page.fills({ 'SHA-256': sha256 });
  await audit(page);
  await page.confirms('Download');
  await page.getByRole('button', { name: 'New VM from rescue', exact: true }).waitFor();
  assert((await json('image list')).find(({ name }) => name === 'rescue').iso);
  await cli('image delete rescue');
});

step('images, networks and pools are added and deleted', async () => {
  await page.opensView('Images');
  await page.presses('Download alpine');
  await page.picks('Actions for alpine', 'Delete…');
  await page.confirms('Delete');
  await page.getByRole('button', { name: 'Download alpine', exact: true }).waitFor();
  assert.doesNotMatch(await cli('image list'), /alpine/);
  await audit(page);
  await page.opensView('Networks');
  await page.begins('New network');
  await page.fills({ Name: 'backend', Subnet: '10.91.0.0/99' });
  await page.presses('Create');
  await page.locator('[aria-invalid=true]').fill('10.91.0.0/24');
  await page.confirms('Create');
  await page.row('backend').getByText('Private (NAT), 10.91.0.0/24').waitFor();
  await page.picks('Actions for private', 'Delete…');
  await page.presses('Delete');
  await page.sees('A VM still uses this network.');
  await page.getByText('Details').click();
  await page.sees('NETWORK_IN_USE');
  await audit(page);
  await page.confirms('Cancel');
  await page.opensView('Storage');
  await page.begins('Add a pool');
  await page.fills({ Name: 'fast' });
  await page.confirms('Add');
  await until('the pool', async () => (await json('pool list')).filter(({ name }) => name === 'fast').length === 3);
  await page.row('db').getByText('root').first().waitFor();
  await audit(page);
});

step('a USB stick gets a name, goes to a VM and comes back', async () => {
  await ask('usb-stick', 2);
  await page.opensView('Devices');
  await page.begins('Add 1-1 of h3');
  await page.fills({ Name: 'zigbee' });
  await page.confirms('Add');
  await page.sees('added as zigbee');
  await page.opens('db', 'Hardware');
  await page.begins('Add a device');
  await page.field('Start without it if it is missing').check();
  await page.confirms('Add');
  await untilVm('db', 'changed', ({ spec }) => spec.usb_devices?.[0]?.optional);
  await page.opensView('Devices');
  await page.row('zigbee').getByText('db').waitFor();
  await audit(page);
  await page.follows('db');
  await page.picks('Actions for zigbee', 'Remove…');
  await page.confirms('Remove');
  await page.opensView('Devices');
  await page.begins('Remove zigbee');
  await page.confirms('Remove');
  await page.sees('No devices yet.');
  // Hardware that has no name yet takes three clicks.
  await page.opens('db', 'Hardware');
  await page.begins('Add a device');
  await page.confirms('Add');
  const [{ name }] = (await vm('db')).spec.usb_devices;
  await cli(`vm update db --remove ${name} --no-wait`);
});

step('snapshots form a tree, and a backup is made', async () => {
  // Its disk is created at the first start. After that it stays off, so that no guest has to boot.
  await cli('vm create files --vcpus 1 --memory 128M --disk pool=fast,size=16M,format=qcow2 --replicas 1', {
    more: lab.micro,
  });
  await cli('vm stop files --force');
  await page.opens('files', 'Snapshots');
  async function take(name) {
    await page.begins('Take a snapshot…');
    await page.fills({ Name: name, Description: 'before the upgrade' });
    await page.confirms('Take snapshot');
    await page.row(name).getByText('before the upgrade').waitFor();
    await untilIdle();
  }
  await take('one');
  await take('two');
  await page.begins('Revert to one');
  await page.confirms('Revert');
  await page.row('undo').waitFor();
  await untilIdle();
  await take('three');
  const tree = await page
    .locator('.node')
    .evaluateAll((nodes) => nodes.map((node) => `${node.style.getPropertyValue('--depth')}${node.textContent}`));
  assert.deepEqual(tree, ['0 one', '1 two', '2 undo', '1 three', '2 Current state']);
  await audit(page);
  await page.picks('Actions for two', 'Delete…');
  await page.confirms('Delete');
  await page.row('two').waitFor({ state: 'detached' });

  await page.opensTab('Backups');
  await page.sees('Backups need a target');
  await cli(`backup target add nas ${lab.directory}/nas`);
  await page.presses('Back up now');
  await page.row('manual').getByText('the VM was stopped').waitFor();
  await page.begins('Browse files');
  await page.presses('disk0');
  await page.sees(/cannot be read here.*NTFS/);
  await audit(page);
  await page.confirms('Close');
  await page.picks('Restore', 'Replace the disks of files…');
  await page.presses('Restore');
  await page.confirms('Delete and restore');
  await until('the restore', async () => /restore.*files.*done/.test(await cli('op list --all')));
  await page.opensView('Backups');
  await page.sees('key not saved');
  await audit(page);
  await page.picks('Actions for target nas', 'Edit…');
  await page.fills({ 'Upload limit (Mbit/s)': '15' });
  await page.field('Append-only: the cluster never deletes backups there').check();
  await page.confirms('Save');
  const [edited] = await json('backup target list');
  assert.deepEqual([edited.is_append_only, edited.upload_mbit], [true, 15]);
  await page.picks('Actions for target nas', 'Take over…');
  assert(!(await page.field('Restore users even if this cluster is in use').isChecked()));
  await page.presses('Show the plan');
  await page.sees('VM files is left out');
  await audit(page);
  await page.confirms('Cancel');
  await page.opensView('Overview');
  await page.getByRole('region', { name: 'Backed up' }).getByText('2 VMs without a backup').waitFor();
  await assert.rejects(cli('pool remove fast'), /in use by VM files/);
  await cli('vm delete files --yes');
  await cli('backup target remove nas --yes');
});

step('a viewer only looks, and a limited user sees only its own VMs', async () => {
  await page.opensView('Users');
  await page.begins('New user');
  await page.field('Only their own VMs, with quotas').check();
  await page.fills({ Name: 'vera', Password: 'correct horse', 'Label of their VMs': 'env=prod' });
  await page.field('Role').selectOption({ label: 'viewer: read-only access' });
  await page.presses('Add');
  await page.sees('plasmavmc login vera.');
  await page.presses('Close');
  await audit(page);

  const vera = await visitor(browser);
  await vera.goto(origins[1]);
  await vera.fills({ Name: 'vera', Password: 'wrong horse' });
  await vera.presses('Log in');
  await vera.sees('Incorrect user name or password.');
  await vera.logsIn(origins[1], 'vera', 'correct horse');
  await vera.getByRole('rowheader').waitFor();
  assert.deepEqual(
    (await vera.getByRole('rowheader').allInnerTexts()).map((name) => name.trim()),
    ['db'],
  );
  assert.equal(await vera.getByText('New VM').count(), 0);
  for (const path of ['users', 'vms/db/console']) {
    await vera.goto(`${origins[1]}/#/${path}`);
    await vera.sees(/Your role does not allow this|the role operator is required/);
  }
  await vera.goto((await cli('login --web')).replace(origins[0], origins[1]));
  await vera.sees('You are already logged in as vera.');
  const spare = await vera.evaluate('localStorage.spare');
  await vera.presses('Log out');
  await vera.sees('Password');
  await vera.goto(`${origins[2]}/#login=${spare}`);
  await vera.sees('This link has expired or was already used');
  await vera.close();
  await page.opensView('Log');
  await page.opensTab('Audit log');
  await page.sees(/vera.*Console/);
  await audit(page);
});

step('a login that ends loses nothing that was typed', async () => {
  await cli('user add otto --role operator');
  await cli('user password otto', { input: 'first password\n' });
  const otto = await visitor(browser);
  await otto.logsIn(origins[1], 'otto', 'first password');
  await otto.follows('New VM');
  await otto.fills({ Name: 'half-done' });
  await cli('user password otto', { input: 'second password\n' });
  await otto.sees('You have been logged out');
  await otto.fills({ Name: 'otto', Password: 'second password' });
  await otto.presses('Log in');
  await otto.locator('dialog').waitFor({ state: 'detached' });
  assert.equal(await otto.field('Name').inputValue(), 'half-done');

  await otto.opensView('Settings');
  await otto.begins('Set your password…');
  await otto.fills({ 'Current password': 'first password', 'New password': 'third password' });
  await otto.presses('Set');
  await otto.sees('This value is incorrect.');
  await otto.presses('Cancel');
  // The answer of a server that does not know a call.
  await otto.route('**/ListNetworks', (route) => route.continue({ url: `${route.request().url()}OfTomorrow` }));
  await otto.opensView('Networks');
  await otto.sees('This server is older than the page');
  await otto.close();
});

step('settings are saved, and a test alert arrives by webhook and by mail', async () => {
  await page.opensView('Settings');
  await page.opensTab('Alerts');
  await page.fills({ Webhook: `http://${here}:9/closed` });
  await page.presses('Save and send a test');
  await page.sees(/did not arrive. The webhook failed/);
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
  await page.opensTab('Cluster');
  await page.fills({ 'Public keys': SSH_KEY, 'Freeze after': '60' });
  await page.presses('Save keys');
  await page.getByText('Saved.', { exact: true }).waitFor();
  assert.match(await cli('cluster ssh-keys'), /me@laptop/);
  await page.presses('Save timings');
  await page.sees('Enter at least 75.');
  await audit(page);
});

step('a host shows its load and its hardware, and the doctor checks all hosts', async () => {
  await page.opens('h2');
  await page
    .locator('.chart', { hasText: 'Memory' })
    .getByText(/[1-9]\d* % used/)
    .waitFor();
  await page.getByRole('img', { name: 'Chart: CPU' }).waitFor();
  await page.sees(readFileSync('/proc/sys/kernel/osrelease', 'utf8').trim());
  await page
    .getByRole('group', { name: 'Network cards' })
    .getByText(`${lab.servers[1].split(':')[0]}/`)
    .waitFor();
  await audit(page);
  assert.match(await cli('host details h2'), /^processor +\S.*\d threads$/m);
  await page.opensView('Hosts');
  await page.begins('Check the hosts');
  await page.getByText('The checks that have passed').click();
  for (const host of ['h1', 'h2', 'h3']) await page.row(`${host}: qemu-img`).getByText('ok', { exact: true }).waitFor();
  await audit(page);
  await page.confirms('Close');
});

step('a drill shows its findings and can be cancelled, and a host gives its log', async () => {
  await page.opensView('Hosts');
  await page.begins('Run a drill…');
  await audit(page);
  await page.presses('Start');
  await page.locator('dialog').getByText('h1: pool default').waitFor();
  await page.locator('dialog').getByText('Switch on VT-x or AMD-V').first().waitFor();
  await audit(page);
  await page.locator('dialog').getByRole('button', { name: 'Cancel task' }).click();
  await page.confirms('Close');
  await untilIdle();
  await page.opens('h3');
  const download = page.waitForEvent('download');
  await page.picks('More actions', 'Download log');
  assert.match(readFileSync(await (await download).path(), 'utf8'), /INFO/);
  await page.picks('More actions', 'Drill: pull the plug…');
  await page.locator('dialog').getByText('restarts within seconds').waitFor();
  await audit(page);
  await page.confirms('Cancel');
});

step('a host is drained, and dies under the page, which goes on elsewhere and shows the VM move', async () => {
  await page.opens('h3');
  await page.row('web').getByText('restarts within seconds').waitFor();
  await audit(page);
  await page.begins('Drain…');
  await page.confirms('Drain');
  await page.sees('No VMs would be affected.');
  await page.opensView('Overview');
  await page.getByRole('heading', { name: /^Host h3 is (being drained|in maintenance)\./, level: 1 }).waitFor();
  await page.goBack();
  await page.presses('Activate');
  await page.sees('online');
  if ((await vm('web')).host !== 'h1') await cli('vm migrate web h1');
  // The page may still show the state from before the migration.
  await untilProtected('web');
  await page.opensView('Overview');
  await page.sees('All 2 VMs running. The cluster tolerates a host failure.');
  await page.getByRole('region', { name: 'Host h1' }).hover();
  await page.sees(/If h1 fails: .*web restarts? on h[23]/);
  await page.locator('.takes-over', { hasText: 'web' }).waitFor();
  await audit(page);
  const whatIf = page.getByRole('button', { name: 'What if? h2 fails' });
  await whatIf.press('Enter');
  await page.sees(/If h2 fails/);
  await whatIf.press('Enter');

  const typist = await page.context().newPage();
  await typist.goto(`${origins[0]}/#/new`);
  await typist.getByLabel('Name', { exact: true }).fill('half-done');

  await ask('power-cut', 0);
  await page.sees('h1 is not responding.');
  await page.waitForURL((url) => origins.slice(1).includes(url.origin));
  await page.sees('Host h1 is offline. All 2 VMs running.');
  await page
    .row('web')
    .getByText(/^h[23]$/)
    .waitFor();
  await audit(page);
  await typist.getByText('Automatic redirect is paused').waitFor();
  assert.equal(await typist.getByLabel('Name', { exact: true }).inputValue(), 'half-done');
  await typist.close();
  const told = (kind) =>
    hook.posts.filter((post) => post[kind].some((text) => text.startsWith('host h1 is offline'))).length;
  await until('the alert', () => told('begun'));
  await ask('power-on', 0);
  await until('the end of the alert', () => told('over'));
  assert.deepEqual([told('begun'), told('over')], [1, 1]);
});

step('a new host appears when its command is pasted', async () => {
  await page.opensView('Hosts');
  await page.begins('Add a host');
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
  await guest('web', 'LD_LIBRARY_PATH=/ setsid /agent >/dev/null 2>&1 &');
  await page.opens('web');
  await page.sees('Reported by the guest.');
  await page.sees('Uptime');
  await page.getByRole('img', { name: 'Chart: Network' }).waitFor();
  await page.opensTab('Guest');
  await page.row('Guest agent responds').getByText('OK').waitFor();
  await audit(page);
});

step('the metrics have all that the dashboard shows', async () => {
  const authorization = `Bearer ${(await cli('user add prometheus --role viewer --quiet')).split('.').slice(0, 2).join('.')}`;
  const read = async (origin) =>
    text(
      (await once(get(`${origin}/metrics`, { headers: { authorization }, rejectUnauthorized: false }), 'response'))[0],
    );
  const texts = await Promise.all(origins.map(read));
  const names = readFileSync('../../packaging/grafana.json', 'utf8').match(/plasmavmc_\w+/g);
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
  await page.sees('The cluster has no majority (quorum).');
  await page.row('web').waitFor();
  await audit(page);
  await page.opens('web', 'Options');
  await page.fills({ Notes: 'typed without a quorum' });
  await page.presses('Save');
  await page.sees('Most hosts are unreachable, so nothing can be changed.');
  assert.equal(await page.field('Notes').inputValue(), 'typed without a quorum');
});
