//! Conditions on typed values.

#[test]
fn typed_condition_compares_the_stored_form() {
    ringkv_testing::with_client(async |kv| {
        let names = kv.typed::<String>();
        let [ada, grace] = ["Ada", "Grace"].map(String::from);
        names.put("k", &ada).await?;
        names.put("k", &grace).if_value(&ada).await?;
        assert!(names.delete("k").if_value(&ada).await.unwrap_err().is_condition_failed());
        names.delete("k").if_value(&grace).await?;
        Ok(())
    });
}
