//! Transactions move money between accounts in different shards while nodes are killed, and the total stays the same.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::sleep;

use crate::demo::cluster::Action;
use crate::demo::runner::{Runner, STEP_TIMEOUT, repeat};

const ACCOUNTS: usize = 6;
const OPENING_BALANCE: i64 = 1_000;
const TOTAL: i64 = ACCOUNTS as i64 * OPENING_BALANCE;
/// The pause after each transfer, and after each read of all accounts.
const INTERVAL: Duration = Duration::from_millis(25);
/// The transfers that must commit before a step shows the balances.
const TRANSFERS_PER_STEP: u64 = 5;

struct Bank<'a> {
    run: &'a Runner<'a>,
    accounts: [String; ACCOUNTS],
    /// The number of acknowledged transfers.
    transfers: Cell<u64>,
    /// The number of reads that have returned the right total.
    audits: Cell<u64>,
    /// The result of the last such read.
    balances: Cell<[i64; ACCOUNTS]>,
}

/// Runs the steps, up to the first wrong total. Returns the conclusion.
pub async fn transfers(run: &Runner<'_>) -> anyhow::Result<&'static str> {
    let accounts = std::array::from_fn(|number| format!("{}/{number}", run.key));
    let bank = Bank { run, accounts, transfers: Cell::new(0), audits: Cell::new(0), balances: Cell::default() };
    bank.open().await?;
    tokio::select! {
        never = bank.keep_transferring() => match never {},
        never = bank.keep_transferring() => match never {},
        Err(error) = bank.keep_auditing() => Err(error),
        result = bank.kill_nodes() => result.map(|()| "Each transfer has changed both of its accounts, or neither."),
    }
}

impl Bank<'_> {
    async fn open(&self) -> anyhow::Result<()> {
        let balance = OPENING_BALANCE.to_string();
        let put_all = || {
            let command = self.run.demo.client.atomic();
            self.accounts.iter().fold(command, |command, key| command.put(key.clone(), balance.clone())).into_future()
        };
        repeat(STEP_TIMEOUT, put_all, Result::is_ok).await.context("the accounts cannot be opened")?;
        let text = format!("A bank opens {ACCOUNTS} accounts with {balance} each. The ring spreads them over shards.");
        self.run.say(text, None).await;
        Ok(())
    }

    async fn kill_nodes(&self) -> anyhow::Result<()> {
        let run = self.run;
        let [from, to, ..] = &self.accounts;
        let text = "Two clients keep moving money between random accounts. Each transfer is one transaction.";
        run.say(text, Some(format!("kvctl atomic increment {from} -5 increment {to} 5"))).await;
        self.show_total("A third client keeps reading all accounts in one transaction.").await?;

        let account = Runner { key: from.clone(), ..*run };
        let first = account.leader(None).await?;
        let text = format!("{first} leads the shard of the first account, and is killed while the transfers go on.");
        run.act(text, Action::Kill { node: first.to_string() }).await?;
        self.show_total("The new leaders have finished or undone the transfers that were under way.").await?;
        let second = account.leader(Some(first)).await?;
        run.act(format!("{first} restarts, and catches up."), Action::Restart { node: first.to_string() }).await?;
        run.settle().await?;

        run.act(format!("Now {second} is killed."), Action::Kill { node: second.to_string() }).await?;
        self.show_total("No read has seen half of a transfer.").await?;
        run.act(format!("{second} restarts."), Action::Restart { node: second.to_string() }).await
    }

    /// Waits for further transfers and then for a read, and shows its balances as a step.
    async fn show_total(&self, text: &str) -> anyhow::Result<()> {
        let transfers = self.transfers.get() + TRANSFERS_PER_STEP;
        self.run.wait("transfers", |_| (self.transfers.get() >= transfers).then_some(())).await?;
        let audits = self.audits.get();
        self.run.wait("a read of all accounts", |_| (self.audits.get() > audits).then_some(())).await?;
        let sum = sum_text(self.balances.get());
        let transfers = self.transfers.get();
        let audits = self.audits.get();
        let text = format!("{text} After {transfers} transfers: {sum}. All {audits} reads so far had this total.");
        let gets: String = self.accounts.iter().map(|key| format!(" get {key}")).collect();
        self.run.say(text, Some(format!("kvctl atomic{gets}"))).await;
        Ok(())
    }

    /// Moves random amounts. A failed call is not repeated, because the total holds whether or not it was applied.
    async fn keep_transferring(&self) -> ! {
        loop {
            let from = rand::random_range(0..ACCOUNTS);
            let amount = rand::random_range(1..10);
            let to = (from + rand::random_range(1..ACCOUNTS)) % ACCOUNTS;
            let debit = self.run.demo.client.atomic().increment(self.accounts[from].clone(), -amount);
            let is_acknowledged = debit.increment(self.accounts[to].clone(), amount).await.is_ok();
            self.transfers.update(|count| count + u64::from(is_acknowledged));
            sleep(INTERVAL).await;
        }
    }

    /// Reads all accounts again and again, also during a failover. Returns only after a wrong total.
    async fn keep_auditing(&self) -> anyhow::Result<!> {
        loop {
            let gets = self.accounts.iter().fold(self.run.demo.client.atomic(), |gets, key| gets.get(key.clone()));
            if let Ok(commit) = gets.await {
                let balance = |step| commit.value(step)?.text().ok()?.parse::<i32>().ok();
                let balances = std::array::from_fn(|step| balance(step).map_or(0, i64::from));
                let total: i64 = balances.iter().sum();
                ensure!(total == TOTAL, "a read has found {}, and not {TOTAL}", sum_text(balances));
                self.balances.set(balances);
                self.audits.update(|count| count + 1);
            }
            sleep(INTERVAL).await;
        }
    }
}

/// Returns the balances as a sum, such as `990 + 1010 = 2000`.
fn sum_text(balances: [i64; ACCOUNTS]) -> String {
    format!("{} = {}", balances.map(|balance| balance.to_string()).join(" + "), balances.iter().sum::<i64>())
}
