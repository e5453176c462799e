// What the page says and offers when hosts are lost, and what it keeps from users with fewer rights.
import assert from 'node:assert/strict';
import { writeFileSync } from 'node:fs';
import { after } from 'node:test';
import { audit, origins, step, visitor } from './browser.mjs';
import { bootableIso } from './fixtures.mjs';
import {
  ask,
  cli,
  json,
  lab,
  launch,
  until,
  untilIdle,
  untilProtected,
  untilReads,
  untilVm,
  vm,
  write,
} from './lab.mjs';

const browser = await launch();
const page = await visitor(browser);
const dialog = page.locator('dialog[open]');
const SMALL = '--vcpus 1 --memory 128M --disk pool=default,size=16M,format=qcow2 --wait=agent';
after(() => browser.close());

step('the only admin is warned before logging out', async () => {
  await page.goto(await cli('login --web'));
  await page.begins('Log out');
  await page.sees('No admin has a password yet');
  await page.confirms('Cancel');
});

step('a format that was chosen for one file does not stay for the next', async () => {
  writeFileSync(`${lab.directory}/disk.img`, 'a disk');
  await page.opensView('Images');
  await page.begins('Upload');
  await page.field('File').setInputFiles(`${lab.directory}/disk.img`);
  await until('the format', async () =>
    /raw/i.test(await page.field('Format').evaluate((it) => it.selectedOptions[0].text)),
  );
  await page.field('Format').selectOption({ index: 3 });
  await page.field('File').setInputFiles(bootableIso('installer.iso'));
  await page.confirms('Upload');
  await until('the image', async () => (await json('image list'))[0]?.iso);
});

step('the key of a backup target survives the Back button', async () => {
  await page.opensView('Backups');
  await page.begins('Add a target');
  await page.fills({ Name: 'nas', Location: `${lab.directory}/nas` });
  await page.presses('Add');
  await page.sees('shown only once');
  await page.goBack();
  await page.locator('h1', { hasText: 'Images' }).waitFor({ state: 'attached' });
  await page.fills({ 'Your saved copy of the key': await dialog.locator('pre').innerText() });
  await page.presses('Confirm');
  await page.sees('New backup plan');
  await page.confirms('Cancel');
});

step('a viewer has no buttons, and a limited user gets its label, its network and the host it prefers', async () => {
  await cli(`vm create db ${SMALL} --replicas 2 --host h2 --host h3 --prefer-host h2`, { more: lab.micro });
  await cli('network create backend --subnet 10.91.0.0/24');
  await cli('user add vera --role viewer');
  await cli('user password vera', { input: 'correct horse\n' });
  const other = await visitor(browser);
  await other.logsIn(origins[1], 'vera', 'correct horse');
  await other.opens('db', 'Hardware');
  await other.row('disk0').waitFor();
  assert.deepEqual(await other.getByRole('main').getByRole('button').allInnerTexts(), []);
  await other.opensView('Tasks');
  await other.row('Create').first().waitFor();
  assert.doesNotMatch(await other.getByRole('main').innerText(), /the cluster/);
  await other.presses('Log out');

  await page.opensView('Users');
  await page.begins('New user');
  await page.fills({ Name: 'bob', Password: 'correct horse' });
  await page.field('Only their own VMs, with quotas').check();
  await page.field('backend').check();
  await page.fills({ 'Maximum VMs': '0' });
  await page.presses('Add');
  await page.sees('Enter a number from 1');
  await page.fills({ 'Maximum VMs': '2' });
  await page.presses('Add');
  await page.confirms('Close');
  await other.logsIn(origins[1], 'bob', 'correct horse');
  await other.follows('New VM');
  await other.fills({ Name: 'mine', vCPUs: '1', Memory: '64M', Disk: '16M' });
  assert.match((await other.field('Network').locator('option').allInnerTexts()).join('|'), /^backend:[^|]*$/);
  await other.field('Image').selectOption('installer');
  await other.getByText('Advanced').click();
  await other.field('Preferred host').selectOption('h3');
  await other.presses('Create and start');
  await other.sees('running on h3');
  assert.deepEqual((await vm('mine')).spec.labels, { owner: 'bob' });
  await other.close();
  await untilIdle();
  await cli('vm delete mine --force --yes');
});

step('a plan does not accept a VM that its labels would leave out', async () => {
  await page.opensView('Backups');
  await page.begins('New plan');
  await page.getByRole('radio', { name: 'Only some VMs' }).check();
  await page.field('db').check();
  await page.getByText('Advanced').click();
  await page.fills({ 'Only VMs with these labels': 'owner=bob' });
  await page.presses('Save');
  await page.sees('db would not be backed up');
  await audit(page);
  await page.confirms('Cancel');
});

step('a VM that may not run where its replica is starts on its own host again', async () => {
  await cli(`vm create bound ${SMALL} --replicas 2 --host h2 --host h3 --prefer-host h3`, { more: lab.micro });
  await untilProtected('bound');
  await cli('vm update bound --host h3');
  await untilVm('bound', 'without a lease', ({ leased }) => !leased);
  await page.opens('bound');
  await ask('power-cut', 2);
  await page.sees('offline (fenced)');
  await ask('power-on', 2);
  await page.sees('running on h3');
  await cli('vm delete bound --force --yes');
  await untilIdle();
});

step('in an outage, the headline says what becomes of each VM, and tiles and rows agree', async () => {
  await cli(`vm create solo ${SMALL} --replicas 1 --prefer-host h2`, { more: lab.micro });
  await write('solo', 'saved');
  await cli('backup create solo');
  await write('db', 'old');
  await untilProtected('db');
  await page.opensView('Overview');
  await page.sees('solo is not protected against a host failure: it has no replica');
  await page.row('db').getByText('protected', { exact: true }).waitFor();
  await page.presses('What if? h3 fails');
  await page.sees('db keeps running, but loses the replica on h3');
  await ask('power-cut', 1);
  // Each text that the headline has from here on.
  await page.evaluate(() => {
    const verdict = document.querySelector('.verdict');
    window.said = [];
    new MutationObserver(() => said.push(verdict.textContent)).observe(verdict, {
      subtree: true,
      childList: true,
      characterData: true,
    });
  });
  await page.sees('Host h2 is offline. 0 of 2 VMs running.');
  await page.sees(/db is (about|waiting) to restart on another host/);
  await page.sees('solo is not protected, and will stay down until h2 is back.');
  await page.sees('Host h2 is offline. 1 of 2 VMs running.');
  assert.doesNotMatch((await page.evaluate('said')).join('\n'), /db( and solo)? (is|are) not protected, and/);
  await page.row('db').getByText('unprotected').waitFor();
  await page.row('solo').getByText('unreachable').waitFor();
  await page.getByRole('region', { name: 'Protected' }).getByText('0 of 2').waitFor();
  assert.equal(
    await page
      .getByRole('list', { name: 'Warnings' })
      .getByText(/offline|reachable/)
      .count(),
    0,
  );
  await audit(page);
  await page.opensView('Log');
  await page.sees('VM db failed over to h3, because host h2 stopped responding.');
});

step('the forecast names the VMs that a lost quorum would pause', async () => {
  await cli('vm create cache --vcpus 1 --memory 128M --prefer-host h3 --wait=agent', { more: lab.micro });
  await untilVm('cache', 'with a lease', ({ leased }) => leased);
  await page.opensView('Overview');
  await page.row('cache').getByText('not possible now').waitFor();
  await page.presses('What if? h1 fails');
  await page.sees(/If h1 fails: cache( and db)? (is|are) paused until a host is back/);
  await cli('vm delete cache --force --yes');
});

step('an upgrade leaves the offline host out', async () => {
  await page.opensView('Hosts');
  await page.picks('Cluster', 'Upgrade PlasmaVMC…');
  const checked = await Promise.all(['h1', 'h2', 'h3'].map((host) => page.field(host).isChecked()));
  assert.deepEqual(checked, [true, false, true]);
  await page.confirms('Cancel');
});

step('a VM of the dead host is restored on another one', async () => {
  await cli('vm update solo --host h2');
  await page.opens('solo', 'Backups');
  await page.picks('Restore', 'Replace the disks of solo…');
  await page.field('h2 is powered off: restore the VM on another host').check();
  await page.sees('This cannot be undone');
  await audit(page);
  await page.presses('Restore');
  await page.confirms('Restore without the rules');
  await untilReads('solo', 'saved');
  // The old VM is deleted when its host is back.
  await page.sees('waiting: host h2');
  assert.notEqual((await vm('solo')).host, 'h2');
});

step('a VM is recovered from an older replica', async () => {
  await untilReads('db', 'old');
  await write('db', 'new');
  await ask('power-cut', 2);
  await ask('power-on', 1);
  await page.opens('db');
  await page.begins('Recover from an older replica…');
  await page.sees('Last in sync:');
  await page.presses('Recover');
  await page.sees('Confirmation is required.');
  await audit(page);
  await page.field('h3 is powered off, and I accept the loss of data').check();
  await page.confirms('Recover');
  await untilVm('db', 'recovered', ({ host }) => host === 'h2');
  await untilReads('db', 'old');
});
